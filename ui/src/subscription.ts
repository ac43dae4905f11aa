/** A subscription is what the form "Notify me" asks for. This module turns it into a rule group. */

import { countBy, escapeRegExp, exposeField, quote } from './logql'

/** The rule namespace of subscriptions. */
export const NAMESPACE = 'notifications'
export const FORM_ANNOTATION = 'skald_form'
export const MUTED_ANNOTATION = 'skald_muted_until'

export const WINDOWS = {
  '1m': 'minute',
  '5m': '5 minutes',
  '15m': '15 minutes',
  '1h': 'hour',
  '6h': '6 hours',
  '1d': 'day',
}
/** The events that put a run into each status. */
const RUN_EVENTS = {
  failed: 'ended',
  stalled: 'stalled',
  lost: 'stalled',
  diverged: 'diverged|ended',
  waiting: 'waiting',
  succeeded: 'ended',
}
export const RUN_STATUSES = Object.keys(RUN_EVENTS)
/** Of the runs that wait, a subscription has only those that need a person. */
export const outcomeName = (status: string) => (status === 'waiting' ? 'cannot start' : status)

export interface Subscription {
  name: string
  subject: 'lines' | 'runs'
  /** For lines, the text of the search field. For runs, that of the Runs page's filter. */
  search: string
  /** For runs, the stream selector of their logs, or empty. */
  selector: string
  /** For runs, some of `RUN_STATUSES`, separated by commas. */
  statuses: string
  /** For lines, the URL parameters of the page that a message links to, apart from the search and the time. */
  view: string
  condition: 'any' | 'new' | 'more' | 'none'
  threshold: string
  /** For `more`, the field whose values are counted apart, as `name.parser`, or empty. */
  by: string
  window: keyof typeof WINDOWS
  /** Empty for Alertmanager alone. */
  channel: string
}

export const DEFAULTS: Subscription = {
  name: '',
  subject: 'lines',
  search: '',
  selector: '',
  statuses: 'failed,stalled,lost,diverged,waiting',
  view: '',
  condition: 'any',
  threshold: '10',
  by: '',
  window: '5m',
  channel: '',
}

export interface RuleDefinition {
  alert?: string
  expr: string
  labels?: Record<string, string>
  annotations?: Record<string, string>
}

export interface RuleGroup {
  name: string
  interval?: string
  query_offset?: string
  rules: RuleDefinition[]
}

/** The fields of a run's event. Their names have a prefix, because its stream may have such labels. */
const RUN_FIELDS = {
  e_event: 'event',
  e_run: 'run',
  e_id: 'id',
  e_job: 'job_name',
  e_service: 'service',
  e_owner: 'owner',
  e_status: 'status',
  e_category: 'category',
  e_cause: 'cause',
}
const SEARCHED_FIELDS = ['e_run', 'e_id', 'e_job', 'e_service', 'e_owner', 'e_status', 'e_category', 'e_cause']

/** Returns the LogQL stage for one word of a filter of runs. Throws if events cannot tell. */
function runFilter(word: string): string {
  const [, name, value] = word.match(/^([^=]+)=(.*)$/) ?? []
  const equals = (field: string, text: string) => `| ${field}=~${quote(`(?i)${escapeRegExp(text)}`)}`
  if (name === 'category' && value === 'hang') return '| e_status="stalled"'
  if (name === 'owner' || name === 'category' || name === 'id') return equals(`e_${name}`, value)
  if (name === 'node') return `|~ ${quote(`(?i)nodes":\\[[^\\]]*${escapeRegExp(JSON.stringify(value))}`)}`
  if (name) throw new Error(`Notifications cannot filter by ${name}. Use words, id=, owner=, node= or category=.`)
  const pattern = quote(`(?is).*${escapeRegExp(word)}.*`)
  return `| ${SEARCHED_FIELDS.map((field) => `${field}=~${pattern}`).join(' or ')}`
}

/** Returns the log query for the events of the runs that `subscription` is about. Throws if it is incomplete. */
export function runEventsQuery(subscription: Subscription): string {
  const { search, selector, statuses } = subscription
  if (!statuses) throw new Error('Choose at least one outcome.')
  const changes = statuses
    .split(',')
    .map((status) => `(e_status="${status}" and e_event=~"${RUN_EVENTS[status as keyof typeof RUN_EVENTS]}")`)
  // Each failed execution gets its messages, but a count of runs must not count a run again for them.
  const isCount = !isPerOccurrence(subscription)
  const matchers = selector.trim().slice(1, -1).trim()
  return [
    `{__event__="run"${matchers && `, ${matchers}`}}`,
    ...(isCount ? ['!= `"aside":true`'] : []),
    `| json ${Object.entries(RUN_FIELDS)
      .map(([label, field]) => `${label}="${field}"`)
      .join(', ')}`,
    `| ${changes.join(' or ')}`,
    ...(statuses.includes('waiting')
      ? ['| json e_incident="incident" | e_status!="waiting" or e_incident!=""']
      : []),
    ...search.split(/\s+/).filter(Boolean).map(runFilter),
  ].join(' ')
}

/** Returns `true` if it is about each occurrence, and not about their number. */
export const isPerOccurrence = ({ condition }: Subscription) => condition === 'any' || condition === 'new'

/** Returns the query for the number of lines of `logQuery` in `window`. Lines that a parser fails on count, as in the list. */
export function countQuery(logQuery: string, window: string, by = ''): string {
  const [name, parser] = by.split('.')
  if (by) return countBy(logQuery, name, parser, window).query

  const mayFail = /\|\s*[a-zA-Z_(]/.test(logQuery)
  // A comment ends with its line.
  const separator = logQuery.includes('#') ? '\n' : ' '
  return `sum(count_over_time(${logQuery}${mayFail ? `${separator}| drop __error__, __error_details__` : ''}${separator}[${window}]))`
}

export const grouping = ({ condition, by }: Subscription) => (condition === 'more' ? by : '')

/** Returns `text` as a template that expands to it. */
const literal = (text: string) => text.replaceAll('{{', '{{ "{{" }}')

function linkedView({ subject, search, selector, view }: Subscription): string {
  const parameters = new URLSearchParams(
    subject === 'runs' ? { tab: 'runs', run_search: search, query: selector } : view,
  )
  if (subject === 'lines') parameters.set('query', search)
  return String(parameters)
}

function subscribingRule(subscription: Subscription, logQuery: string): RuleDefinition {
  const mode = subscription.condition === 'new' ? 'new' : 'all'
  return { expr: logQuery, annotations: { skald_subscription: mode, skald_view: linkedView(subscription) } }
}

function countingRule(subscription: Subscription, logQuery: string): RuleDefinition {
  const { subject, search, condition, threshold, statuses, window } = subscription
  const isRuns = subject === 'runs'
  const lines = isRuns ? `${logQuery} | line_format "{{.e_id}} {{.e_status}} {{.e_cause}}"` : logQuery
  const by = grouping(subscription)
  const [name] = by.split('.')
  const count = countQuery(lines, window, by)

  const outcome = isRuns ? ` ${statuses.replaceAll(',', ' or ')}` : ''
  const rest = literal(`${outcome} in the last ${WINDOWS[window]}${search.trim() && `: ${search.trim()}`}`)
  const noun = isRuns ? 'run' : 'line'
  const annotations = { skald_view: linkedView(subscription) }
  if (condition === 'none')
    return { expr: `vector(0) unless ${count}`, annotations: { summary: `No ${noun}${rest}`, ...annotations } }

  const which = by && ` with ${name}={{ $labels.${exposeField(lines, name).label} }}`
  const summary = `{{ printf "%.0f" $value }} ${noun}{{ if ne $value 1.0 }}s{{ end }}${which}${rest}`
  return {
    expr: `${count} > ${Number(threshold)}`,
    annotations: { summary, lines: '{{ samples 3 }}', ...annotations },
  }
}

/** Returns the name of the group of a new subscription, which is safe in a URL's path. */
export const groupName = (name: string) =>
  [
    ...name
      .toLowerCase()
      .replace(/[^\p{L}\p{N}]+/gu, '-')
      .replace(/^-|-$/g, ''),
  ]
    .slice(0, 44)
    .join('') || 'unnamed'

/** `logQuery` selects the lines or events that count. */
export function toRuleGroup(subscription: Subscription, logQuery: string, name: string): RuleGroup {
  const { expr, labels, annotations } = isPerOccurrence(subscription)
    ? subscribingRule(subscription, logQuery)
    : countingRule(subscription, logQuery)
  const form = Object.entries(subscription).filter(([key, value]) => value !== DEFAULTS[key as keyof Subscription])
  const rule = {
    alert: subscription.name.trim(),
    expr,
    labels: { ...labels, ...(subscription.channel && { skald_channel: subscription.channel }) },
    annotations: { ...annotations, [FORM_ANNOTATION]: String(new URLSearchParams(form)) },
  }
  // Longer ranges cost more, and are less urgent.
  const interval = isPerOccurrence(subscription) || ['1m', '5m', '15m'].includes(subscription.window) ? '15s' : '1m'
  return { name, interval, query_offset: '5s', rules: [rule] }
}

/** Returns the subscription from which a rule with `annotations` was made, if it was. */
export function fromAnnotations(annotations: Record<string, string> = {}): Subscription | undefined {
  const form = annotations[FORM_ANNOTATION]
  return form === undefined ? undefined : { ...DEFAULTS, ...Object.fromEntries(new URLSearchParams(form)) }
}

/** Returns how often the condition began to hold. `counts` has the number of lines at each evaluation. */
export function countFirings({ condition, threshold }: Subscription, counts: number[]): number {
  const limit = condition === 'more' ? Number(threshold) : 0
  const holds = counts.map((count) => (condition === 'none' ? count === 0 : count > limit))
  return holds.filter((holdsNow, i) => holdsNow && !holds[i - 1]).length
}

/** Returns the subscription in words, such as `More than 10 lines in 5 minutes: timeout`. */
export function describe(subscription: Subscription): string {
  const { subject, search, selector, statuses, condition, threshold, window } = subscription
  const noun = subject === 'runs' ? 'run' : 'line'
  const amount = {
    any: `Any ${noun}`,
    new: 'New kinds of error',
    more: `More than ${threshold} ${noun}s${subscription.by && ` with the same “${subscription.by.split('.')[0]}”`}`,
    none: `No ${noun}`,
  }[condition]
  const outcome = subject === 'runs' ? ` ${statuses.replaceAll(',', ' or ')}` : ''
  const period = isPerOccurrence(subscription) ? '' : ` in the last ${WINDOWS[window]}`
  const filter = `${selector} ${search}`.trim()
  return `${amount}${outcome}${period}${filter && `: ${filter}`}`
}
