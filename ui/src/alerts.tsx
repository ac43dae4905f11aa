/** Alerts page: one list of the rules and subscriptions, firing first, each with its alerts and messages. */

import { useSignal } from '@preact/signals'
import { type Labels } from './api'
import { ViewLink } from './link'
import { extractLogQuery, filterBy } from './logql'
import { LogText } from './logtext'
import { NotifyButton, NotifyForm } from './notify'
import { Failure, Pending, Warnings } from './report'
import {
  type Alert,
  type Notification,
  PAGE_REFRESH_INTERVAL_MS,
  type Rule,
  type StoredGroup,
  rules,
  useNotifications,
} from './ruler'
import { logSources } from './sources'
import { utc } from './state'
import { NAMESPACE, describe, fromAnnotations } from './subscription'
import { Controls, Messages, deliveryWarnings, muting } from './subscriptions'
import { SECOND, formatAgo, formatDuration, formatShort, parseTime, secondsToNanos } from './time'
import { parseView } from './view'

const PAGE_SIZE = 200
const FIRST_ALERTS = 3
/** In the order of the list. */
const STATES = ['firing', 'broken', 'pending', 'quiet', 'recording']

function stateOf({ state = 'recording', health }: Rule) {
  if (health === 'err' && state !== 'firing') return 'broken'
  return STATES.includes(state) ? state : 'quiet'
}

const isFrom = (message: Notification, { name, group }: Rule) =>
  message.rule === name && message.group === group.name && message.namespace === group.file

/** The number of firing rules. */
export function AlertsBadge() {
  const { value, error } = rules.value
  if (error)
    return (
      <span class="badge unknown" title={`Firing alerts: unknown, ${error}`}>
        ?
      </span>
    )

  const count = value?.filter(({ state }) => state === 'firing').length
  return count ? (
    <span class="badge">
      {count}
      <span class="visually-hidden"> firing</span>
    </span>
  ) : null
}

const isFiring = ({ state }: Alert) => state === 'firing'
const parseTimestamp = (text: string) => parseTime(text, 0n) ?? 0n

export function Alerts() {
  // The form is outside of the list, whose items move or vanish when a rule fires or a colleague changes it.
  const edited = useSignal<StoredGroup | undefined>(undefined)
  const initial = fromAnnotations(edited.value?.group.rules[0]?.annotations)
  return (
    <>
      <RuleList onEdit={(stored) => (edited.value = stored)} />
      {initial && <NotifyForm initial={initial} stored={edited.value} close={() => (edited.value = undefined)} />}
    </>
  )
}

interface Editing {
  onEdit: (stored: StoredGroup) => void
}

function RuleList({ onEdit }: Editing) {
  const maxRules = useSignal(PAGE_SIZE)
  const sent = useNotifications(PAGE_REFRESH_INTERVAL_MS)
  const { value: known, error } = rules.value
  if (!known && !error) return <Pending />

  const messages = sent.value?.notifications ?? []
  const sorted = (known ?? []).toSorted((a, b) => STATES.indexOf(stateOf(a)) - STATES.indexOf(stateOf(b)))
  // The server sends some without a rule, such as for failed runs.
  const others = messages.filter((message) => !sorted.some((rule) => isFrom(message, rule)))
  const counts = STATES.flatMap((state) => {
    const { length } = sorted.filter((rule) => stateOf(rule) === state)
    return length ? `${length} ${state}` : []
  })
  const warnings = [
    ...new Set(sorted.flatMap(({ group }) => group.warning ?? [])),
    ...new Set(sorted.flatMap(({ group }) => group.lossWarnings ?? [])),
    ...(sent.value ? deliveryWarnings(sent.value) : []),
  ]
  return (
    <div class="alerts">
      <div class="toolbar">
        <h2>{counts.join(', ') || (known ? 'No alerting rules' : 'Alerts')}</h2>
        <span class="muted">To add one, choose “Notify me” on a search, or run “skald rules sync FILE”.</span>
        <NotifyButton label="Notify me of runs" class="primary" />
      </div>
      <Failure name="Rules and their alerts" {...rules.value} />
      <Failure name="Messages" {...sent} />
      <Warnings warnings={warnings} />
      <ul aria-label="Alerts">
        {sorted.slice(0, maxRules.value).map((rule) => (
          <RuleItem
            key={[rule.group.file, rule.group.name, rule.name, rule.query].join()}
            rule={rule}
            messages={messages.filter((message) => isFrom(message, rule))}
            onEdit={onEdit}
          />
        ))}
        {others.length > 0 && (
          <li>
            <h3>{known ? others[0].rule : 'Messages'}</h3>
            <Messages messages={others} />
          </li>
        )}
      </ul>
      {sorted.length > maxRules.value && (
        <p class="toolbar">
          <button class="link" onClick={() => (maxRules.value = Infinity)}>
            Show all rules
          </button>
        </p>
      )}
    </div>
  )
}

function RuleItem({ rule, messages, onEdit }: { rule: Rule; messages: Notification[] } & Editing) {
  const { file, name, owner, warning } = rule.group
  const maxAlerts = useSignal(FIRST_ALERTS)
  const state = stateOf(rule)
  const subscription = fromAnnotations(rule.annotations)
  const alerts = (rule.alerts ?? []).toSorted((a, b) => Number(isFiring(b)) - Number(isFiring(a)))
  const facts = [
    file !== NAMESPACE && `${file}/${name}`,
    rule.state &&
      (warning ? 'not delivered to a channel' : `to ${rule.labels?.skald_channel ?? 'the default receiver'}`),
    owner && `with the access of ${owner}`,
    rule.health !== 'unknown' && `checked ${formatAgo(parseTimestamp(rule.lastEvaluation))}`,
  ]
  return (
    <li class={state} aria-label={rule.name}>
      <div class="heading">
        <h3>{rule.name}</h3>
        <span class={state === 'firing' || state === 'broken' ? 'errors' : ''}>{state}</span>
        {muting(rule) && <b>{muting(rule)}</b>}
        <span class="muted">{facts.filter(Boolean).join(' · ')}</span>
        {file === NAMESPACE && <Controls rule={rule} onEdit={onEdit} />}
      </div>
      {subscription ? (
        <div>{describe(subscription)}</div>
      ) : (
        <ViewLink class="query" change={{ query: rule.query, tab: 'lines' }} title="Chart the rule's query">
          <code>{rule.query}</code>
        </ViewLink>
      )}
      {rule.health === 'err' && <div class="errors">{rule.lastError}</div>}
      {alerts.slice(0, maxAlerts.value).map((alert, i) => (
        <AlertItem key={i} rule={rule} alert={alert} />
      ))}
      {alerts.length > maxAlerts.value && (
        <button class="link" onClick={() => (maxAlerts.value += PAGE_SIZE)}>
          {alerts.length - maxAlerts.value} more
        </button>
      )}
      {messages.length > 0 && <Messages messages={messages} />}
    </li>
  )
}

function AlertItem({ rule, alert }: { rule: Rule; alert: Alert }) {
  const { alertname: _, ...labels } = alert.labels
  const { summary, description, lines, skald_view } = alert.annotations ?? {}
  const activeAt = parseTimestamp(alert.activeAt)
  const since = activeAt + secondsToNanos(isFiring(alert) ? (rule.duration ?? 0) : 0)
  const query = alertQuery(rule, labels)
  // The first evaluation that met the condition read the rule's range before `activeAt`.
  const { windowSeconds = 0, offsetSeconds = 0 } = logSources(rule.query).at(0) ?? {}
  const offset = secondsToNanos((rule.group.queryOffset ?? 0) + offsetSeconds)
  const from = String(activeAt - offset - secondsToNanos(windowSeconds))
  const namedView =
    skald_view && parseView(/(^|&)from=/.test(skald_view) ? skald_view : `${skald_view}&from=${from}`)
  return (
    <div class="alert">
      <div class="heading">
        {summary && <LogText text={summary} />}
        <span class="muted">
          {alert.state} since {formatShort(since, utc.value)} ({formatAgo(since)}), value{' '}
          {Number(Number(alert.value).toPrecision(4))}
          {!isFiring(alert) && `, fires after ${formatDuration(rule.duration ?? 0)}`}
        </span>
        <span class="links">
          {namedView ? (
            <ViewLink change={namedView}>Open</ViewLink>
          ) : (
            query && <ViewLink change={{ query, tab: 'lines', range: { from, to: 'now' } }}>Show lines</ViewLink>
          )}
          {query && !query.includes('__event__') && (
            <ViewLink
              change={{ query, tab: 'compare', range: { from, to: String(since - offset + SECOND) } }}
              title="Compare the time at which the alert started with the time before"
            >
              What changed?
            </ViewLink>
          )}
        </span>
      </div>
      {description && (
        <div class="text">
          <LogText text={description} />
        </div>
      )}
      <code class="muted">
        {Object.entries(labels)
          .map(([name, value]) => `${name}=${value}`)
          .join(' ')}
      </code>
      {lines && (
        <pre>
          <LogText text={lines} compact />
        </pre>
      )}
    </div>
  )
}

/** Returns the rule's log query, narrowed to the series that `labels` identify. */
function alertQuery(rule: Rule, labels: Labels): string {
  const query = extractLogQuery(rule.query)
  // The lines have neither the rule's own labels nor those that `label_replace` creates.
  if (!query || /\blabel_replace\s*\(/.test(rule.query)) return query
  return Object.entries(labels)
    .filter(([name]) => !Object.hasOwn(rule.labels ?? {}, name))
    .reduce((text, [name, value]) => filterBy(text, { name, value, isLabel: false }), query)
}
