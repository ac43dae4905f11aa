/** The form "Notify me", which creates or edits the rule of a subscription. */

import { useSignal } from '@preact/signals'
import { useEffect, useRef } from 'preact/hooks'
import { ApiError, may, request } from './api'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { useAction, useLoad, useSettled } from './load'
import { extractSelector, parseQuery } from './logql'
import { Failure, Warnings } from './report'
import { type Notifications, type StoredGroup, storeGroup, testChannel, useNotifications } from './ruler'
import { slotNames } from './slots'
import { query, search, showToast, view } from './state'
import {
  DEFAULTS,
  MUTED_ANNOTATION,
  RUN_STATUSES,
  type Subscription,
  WINDOWS,
  countFirings,
  countQuery,
  groupName,
  grouping,
  isPerOccurrence,
  outcomeName,
  runEventsQuery,
  toRuleGroup,
} from './subscription'
import { extend, mergeWords } from './terms'
import { SECOND, now } from './time'
import { translate } from './translation'
import { EMPTY_VIEW, viewParameters } from './view'

const MINUTE = 60n * SECOND
const MINUTES_PER_DAY = 1440
const TYPING_DELAY_MS = 400
const MAX_NAME_LENGTH = 100

/** Returns the subscription to what the current page shows. */
function fromView(): Subscription {
  const { tab, run, runSearch, runStatus, runCategory, columns, group } = view.value
  // A release can change signatures, which would silence a rule.
  const text = view.value.query.replace(/ __signature=\w+/, '').trim()
  if (tab !== 'runs' && tab !== 'alerts') {
    const linked = String(new URLSearchParams(viewParameters({ ...EMPTY_VIEW, columns })))
    const lines = { ...DEFAULTS, name: text || 'All lines', search: text, view: linked }
    if (tab === 'errors')
      return {
        ...lines,
        name: `New errors${text && `: ${text}`}`,
        search: text && extend(search.value, 'level>=error'),
        condition: 'new',
      }
    return tab === 'chart' && group ? { ...lines, condition: 'more', by: group } : lines
  }

  const runs = { ...DEFAULTS, subject: 'runs' as const }
  const id = run.replace(/^[^=]*=/, '')
  if (id)
    return { ...runs, name: `Run ${id}`, search: /\s/.test(id) ? id : `id=${id}`, statuses: RUN_STATUSES.join() }

  const filter = `${runSearch} ${runCategory && `category=${runCategory}`}`.trim()
  const hasStatus = RUN_STATUSES.includes(runStatus)
  return {
    ...runs,
    name: `${hasStatus ? `Runs that ${outcomeName(runStatus)}` : 'Problems of runs'}${filter && `: ${filter}`}`,
    search: filter,
    selector: text && extractSelector(query.value),
    statuses: hasStatus ? runStatus : DEFAULTS.statuses,
  }
}

export function NotifyButton({
  label = 'Notify me',
  class: className = 'menu-button',
  preset = {} as Partial<Subscription>,
}) {
  const initial = useSignal<Subscription | undefined>(undefined)
  if (!may('rules')) return null
  return (
    <>
      <button
        class={`${className} notify-button`}
        aria-label={label}
        title={label}
        onClick={() => (initial.value = { ...fromView(), ...preset })}
      >
        <Icon name="bell" />
        <span>{label}</span>
      </button>
      {initial.value && <NotifyForm initial={initial.value} close={() => (initial.value = undefined)} />}
    </>
  )
}

const lineSearch = ({ search, condition }: Subscription) =>
  search.trim() || (condition === 'new' ? 'level>=error' : '')

/** Returns the log query for the lines or events that count. */
async function toLogQuery(subscription: Subscription): Promise<string> {
  if (subscription.subject === 'runs') return runEventsQuery(subscription)

  // The stream labels of this time decide how the search is read.
  const end = now()
  const span = { start: end - 7n * 24n * 60n * MINUTE, end, for: 'rule' as const }
  const { query } = await translate(lineSearch(subscription), span)
  if (parseQuery(query).isMetric)
    throw new Error('Enter a search for lines. For a metric query, write a rule file.')
  // A rule must name a label that its streams have.
  const widest = await translate('', span)
  return query.replace(/^\{\s*\}/, widest.query)
}

/** Returns how often the rule would have fired in the last day, at one evaluation a minute. */
async function preview(subscription: Subscription, signal: AbortSignal): Promise<number> {
  const logQuery = await toLogQuery(subscription)
  const end = (now() / MINUTE + 1n) * MINUTE
  if (isPerOccurrence(subscription)) {
    const query =
      subscription.subject === 'runs'
        ? `count(sum by (e_run, e_status) (count_over_time(${logQuery} [1d])))`
        : countQuery(logQuery, '1d')
    const { data } = await (await request('loki/api/v1/query', { query, time: end }, { signal })).json()
    return Number(data.result[0]?.value[1] ?? 0)
  }

  const start = end - BigInt(MINUTES_PER_DAY) * MINUTE
  const params = { query: countQuery(logQuery, subscription.window, grouping(subscription)), start, end, step: 60 }
  const { data } = await (await request('loki/api/v1/query_range', params, { signal })).json()
  const firings = ({ values }: { values: [number, string][] }) => {
    // The last minute is not over, so a silence in it means nothing.
    const counts = Array<number>(MINUTES_PER_DAY + Number(subscription.condition !== 'none')).fill(0)
    for (const [seconds, count] of values) {
      const minute = Math.round((seconds - Number(start / SECOND)) / 60)
      if (minute < counts.length) counts[minute] = Number(count)
    }
    return countFirings(subscription, counts)
  }
  return (data.result.length ? data.result : [{ values: [] }]).map(firings).reduce((a: number, b: number) => a + b)
}

interface Props {
  initial: Subscription
  /** The group that is edited. */
  stored?: StoredGroup
  close: () => void
}

export function NotifyForm({ initial, stored, close }: Props) {
  const dialog = useRef<HTMLDialogElement>(null)
  useEffect(() => dialog.current?.showModal(), [])
  const draft = useSignal({ ...initial, name: initial.name.slice(0, MAX_NAME_LENGTH) })
  const receivers = useNotifications()
  const saving = useAction()

  const channels = receivers.value?.channels ?? []
  const firstChannel = channels.includes('default') ? 'default' : (channels[0] ?? '')
  const subscription = { ...draft.value, channel: draft.value.channel || firstChannel }
  const { name, subject, search, selector, condition, threshold, window } = subscription
  const change = (change: Partial<Subscription>) => (draft.value = { ...draft.value, ...change })
  const onInput = (key: keyof Subscription) => (event: Event) =>
    change({ [key]: (event.currentTarget as HTMLInputElement).value })

  const save = async () => {
    const group = toRuleGroup(subscription, await toLogQuery(subscription), stored?.group.name ?? groupName(name))
    const mutedUntil = stored?.group.rules[0]?.annotations?.[MUTED_ANNOTATION]
    if (mutedUntil) group.rules[0].annotations![MUTED_ANNOTATION] = mutedUntil
    await storeGroup(group, stored?.version).catch((error) => {
      const isTaken = !stored && error instanceof ApiError && error.status === 412
      throw isTaken
        ? new Error(`"${name}" exists already. Choose another name, or edit it on the Alerts page.`)
        : error
    })
    showToast(stored ? 'Saved' : 'Saved. The Alerts page lists it.')
    dialog.current?.close()
  }
  const submit = (event: Event) => {
    event.preventDefault()
    void saving.run(save)
  }

  const noun = subject === 'runs' ? 'run' : 'line'
  return (
    <dialog ref={dialog} class="notify" onClose={close} aria-label="Notify me">
      <form onSubmit={submit}>
        <h2>{stored ? 'Edit the notification' : 'Notify me'}</h2>
        <label>
          Name
          <input required pattern=".*\S.*" maxLength={MAX_NAME_LENGTH} value={name} onInput={onInput('name')} />
        </label>
        <label>
          {subject === 'runs' ? 'Runs' : 'Search'}
          <input
            value={search}
            placeholder={
              subject === 'runs'
                ? 'All runs. Or a name, owner=…, node=… or category=…'
                : condition === 'new'
                  ? 'All errors'
                  : 'All lines'
            }
            onInput={onInput('search')}
          />
        </label>
        {subject === 'lines' && <Interpretation text={search} onChange={(search) => change({ search })} />}
        {subject === 'lines' && <SearchWarnings text={lineSearch(subscription)} />}
        {selector && (
          <p class="muted">
            Only runs whose streams all match <code>{selector}</code>.
          </p>
        )}
        {subject === 'runs' && (
          <Outcomes statuses={subscription.statuses} onChange={(statuses) => change({ statuses })} />
        )}
        <div class="condition" role="group" aria-label="Condition">
          <label>
            When
            <select aria-label="When" value={condition} onChange={onInput('condition')}>
              <option value="any">any {noun} matches</option>
              {subject === 'lines' && <option value="new">only new kinds of error match</option>}
              <option value="more">more {noun}s match than</option>
              <option value="none">no {noun} matches</option>
            </select>
          </label>
          {condition === 'more' && (
            <input
              required
              type="number"
              min="0"
              aria-label={`Number of ${noun}s`}
              value={threshold}
              onInput={onInput('threshold')}
            />
          )}
          {condition === 'more' && subject === 'lines' && (
            <select aria-label="Counted" value={subscription.by} onChange={onInput('by')}>
              {[...new Set(['', 'service_name', initial.by, ...slotNames(search)])].map((by) => (
                <option value={by}>{by ? `with the same “${by.split('.')[0]}”` : 'in all'}</option>
              ))}
            </select>
          )}
          {!isPerOccurrence(subscription) && (
            <label>
              in the last
              <select aria-label="Period" value={window} onChange={onInput('window')}>
                {Object.entries(WINDOWS).map(([value, label]) => (
                  <option value={value}>{label}</option>
                ))}
              </select>
            </label>
          )}
        </div>
        <Preview subscription={subscription} />
        {receivers.value && (
          <Channel receivers={receivers.value} channel={subscription.channel} onChange={onInput('channel')} />
        )}
        <Failure name="Channels" {...receivers} />
        {saving.error && <p role="alert">Not saved: {saving.error}</p>}
        <div class="buttons">
          <button class="primary" disabled={receivers.isLoading}>
            Save
          </button>
          <button type="button" class="link" onClick={() => dialog.current?.close()}>
            Cancel
          </button>
        </div>
      </form>
    </dialog>
  )
}

/** Says why the search `text` may miss lines. `Preview` translates it too, and reports an error. */
function SearchWarnings({ text }: { text: string }) {
  const settled = useSettled(text, TYPING_DELAY_MS)
  return <Warnings warnings={useLoad(() => translate(settled), [settled]).value?.warnings ?? []} />
}

/** Says how the server reads the search `text`, and offers what it may be meant as. */
function Interpretation({ text, onChange }: { text: string; onChange: (text: string) => void }) {
  const settled = useSettled(text.trim(), TYPING_DELAY_MS)
  const { terms = [], alternative } = useLoad(() => translate(settled), [settled]).value ?? {}
  if (!terms.length) return null
  return (
    <p class={alternative ? 'warning' : 'muted'} role="status">
      Read as:{' '}
      {mergeWords(terms)
        .map(({ text, meaning }) => meaning || text)
        .join(', and ')}
      .{' '}
      {alternative && (
        <>
          Did you mean{' '}
          <button type="button" class="link" onClick={() => onChange(alternative)}>
            {alternative}
          </button>
          ?
        </>
      )}
    </p>
  )
}

function Outcomes({ statuses, onChange }: { statuses: string; onChange: (statuses: string) => void }) {
  const chosen = statuses.split(',')
  const toggle = (status: string) =>
    RUN_STATUSES.filter((other) => chosen.includes(other) !== (other === status)).join()
  return (
    <div class="condition" role="group" aria-label="Outcomes">
      Status
      {RUN_STATUSES.map((status) => (
        <label class="checkbox">
          <input type="checkbox" checked={chosen.includes(status)} onChange={() => onChange(toggle(status))} />
          {outcomeName(status)}
        </label>
      ))}
    </div>
  )
}

function Preview({ subscription }: { subscription: Subscription }) {
  const key = JSON.stringify({ ...subscription, name: '', channel: '' })
  const settled = useSettled(key, TYPING_DELAY_MS)
  const { value, error, isLoading } = useLoad((abort) => preview(JSON.parse(settled), abort), [settled])

  const times = value === 1 ? 'once' : `${formatCount(value ?? 0)} times`
  const verb = subscription.subject === 'lines' && isPerOccurrence(subscription) ? 'matched' : 'fired'
  const outcome = value
    ? `It would have ${verb} ${times} in the last day.`
    : `It would not have ${verb} in the last day.`
  const repeat = {
    any:
      subscription.subject === 'runs' ? '' : 'Each kind of line is sent at once, and its repeats every 15 minutes.',
    new: 'A kind is new if its service has not logged it for a week.',
    more: 'It fires again after the count has fallen.',
    none: 'It fires again after a match.',
  }[subscription.condition]
  if (error && settled === key) return <Failure name="Preview" error={error} />
  return (
    <p class="preview" role="status">
      {isLoading || settled !== key ? 'Checking the last day…' : outcome} <span class="muted">{repeat}</span>
    </p>
  )
}

function Channel({
  receivers,
  channel,
  onChange,
}: {
  receivers: Notifications
  channel: string
  onChange: (event: Event) => void
}) {
  const testing = useAction()
  const tested = useSignal('')
  if (!channel && receivers.has_alertmanager) return <p>Alerts go to Alertmanager.</p>
  if (!channel)
    return (
      <p class="warning">
        This will reach nobody until the server has a channel. Start it with{' '}
        <code>skald serve --notify-url URL</code>, where URL is a Slack or other webhook.
      </p>
    )

  const test = async () => {
    tested.value = ''
    await testChannel(channel)
    tested.value = channel
  }
  return (
    <>
      <div class="condition">
        <label>
          Send to
          <select aria-label="Channel" value={channel} onChange={onChange}>
            {[...new Set([...receivers.channels, channel])].map((name) => (
              <option value={name}>{receivers.channels.includes(name) ? name : `${name} (removed)`}</option>
            ))}
          </select>
        </label>
        <button type="button" class="link" onClick={() => testing.run(test)}>
          Send a test message
        </button>
        <span role="status">{testing.isRunning ? 'Sending…' : tested.value === channel && 'Delivered.'}</span>
      </div>
      {testing.error && <p role="alert">Not delivered: {testing.error}</p>}
    </>
  )
}
