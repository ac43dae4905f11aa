/** The Errors tab: the kinds of error of the current search, from `/api/v1/errors`. */

import { useSignal } from '@preact/signals'
import { formatMoment } from './diagnosis'
import { formatCount } from './histogram'
import { isUnnamed } from './line'
import { NotifyButton } from './notify'
import { Sparkline } from './patterns'
import { Failure, OrderChoice, Pending, Warnings, showLines, useReport } from './report'
import { StackTrace } from './stacktrace'
import { following, search, view } from './state'
import { plainText } from './terminal'
import { extend } from './terms'
import { type TimeSpan, isLive, niceStep } from './time'

interface Kind {
  signature: string
  service: string
  message: string
  exceptions: string[]
  example: string
  count: number
  is_sampled: boolean
  first: string
  last: string
  histogram: [number, number][]
  is_new: boolean | null
  search: string
  exact_term: string
}

interface Report {
  errors: number
  total_kinds: number
  is_sampled: boolean
  kinds: Kind[]
  warnings: string[]
}

const MAX_KINDS = 1000
const PAGE_SIZE = 100
const HISTOGRAM_STEPS = 96
const FIRST_REFRESH_MS = 200
const LIVE_REFRESH_MS = 15_000

const JAVA_PACKAGE = /(?<= in )([a-z][\w…]*\.)+(?=[A-Z]\S* \()/

const ORDERS: Record<string, (a: Kind, b: Kind) => number> = {
  'New first': (a, b) => Number(b.is_new) - Number(a.is_new),
  'Most frequent': (a, b) => b.count - a.count,
  'Exceptions first': (a, b) => Number(!a.exceptions.length) - Number(!b.exceptions.length),
  Latest: (a, b) => Date.parse(b.last) - Date.parse(a.last),
}

export function Errors() {
  const order = useSignal('New first')
  const shown = useSignal(PAGE_SIZE)
  const liveRefreshMs = following.value && isLive(view.value.range) ? LIVE_REFRESH_MS : 0
  // Telling what is new searches a week, which must not delay the list. It is left to the first refresh.
  const { report, span, error, isRefreshed } = useReport<Report>(
    'api/v1/errors',
    (span, isRefresh) => ({
      step: niceStep(span, HISTOGRAM_STEPS),
      limit: MAX_KINDS,
      history_days: isRefresh ? '' : 0,
    }),
    [],
    ({ errors }, isRefreshed) => (errors && !isRefreshed ? FIRST_REFRESH_MS : liveRefreshMs),
  )
  if (!report) return <Pending name="Errors" error={error} />

  const { errors, total_kinds: total, is_sampled, kinds, warnings } = report
  return (
    <div class="report error-kinds" aria-busy={errors > 0 && !isRefreshed}>
      <div class="toolbar">
        <p>
          <b>
            {formatCount(total)} kind{total === 1 ? '' : 's'}
          </b>{' '}
          in {is_sampled && 'about '}
          {formatCount(errors)} error{errors === 1 ? '' : 's'}
          {errors > 0 && '. The lines of one stack trace are one error.'}
          {total > kinds.length &&
            ` Only ${formatCount(kinds.length)} kinds are listed: the new and the most frequent.`}
        </p>
        <OrderChoice names={Object.keys(ORDERS)} order={order} />
      </div>
      <Failure name="Errors, and which of them are new" error={error} isStale />
      <Warnings warnings={warnings} />
      {!errors && (
        <p class="empty">
          No line of this search and time range has a stack trace, or the level error. For logs without levels, see
          Patterns, or search for status:5xx.
        </p>
      )}
      <ul aria-label="Errors">
        {kinds
          .toSorted(ORDERS[order.value])
          .slice(0, shown.value)
          .map((kind) => (
            <KindRow key={`${kind.service} ${kind.signature}`} kind={kind} span={span} />
          ))}
      </ul>
      {kinds.length > shown.value && (
        <button class="link omitted" onClick={() => (shown.value += PAGE_SIZE)}>
          Show more kinds
        </button>
      )}
    </div>
  )
}

function KindRow({ kind, span }: { kind: Kind; span: TimeSpan }) {
  const { signature, service, message, exceptions, count } = kind
  const isOpen = useSignal(false)
  const lines = extend(search.value, kind.search)
  const [first, last] = [kind.first, kind.last].map((time) => formatMoment(time, span))
  const details = [
    exceptions[0] ?? message,
    ...exceptions
      .slice(1)
      .slice(-1)
      .map((cause) => `Root cause: ${cause}`),
  ]
  return (
    <li>
      <b class="number" title={kind.is_sampled ? 'Estimated from a sample' : undefined}>
        {kind.is_sampled && '~'}
        {formatCount(count)}
      </b>
      <Sparkline samples={kind.histogram} range={span} />
      <div>
        <button
          class="pattern"
          title="Show these lines"
          onClick={() => showLines(`${lines} ${kind.exact_term}`.trim(), span.start, span.end)}
        >
          {kind.is_new && (
            <b class="new" title="Its service did not log it in the week before this time range">
              new
            </b>
          )}
          <b>{plainText(signature).replace(JAVA_PACKAGE, '') || 'No message'}</b>
        </button>
        {details
          .filter((text) => text !== signature)
          .map((text) => (
            <p class="detail">{plainText(text)}</p>
          ))}
        <div class="services">
          {!isUnnamed(service) && <b>{plainText(service)}</b>}
          <span>{first === last ? last : `${first} to ${last}`}</span>
          <button class="link" aria-expanded={isOpen.value} onClick={() => (isOpen.value = !isOpen.value)}>
            {exceptions.length ? 'Stack trace' : 'Example'}
          </button>
          <NotifyButton class="link" preset={{ name: plainText(signature), search: lines, condition: 'any' }} />
        </div>
      </div>
      {isOpen.value && <StackTrace text={kind.example} />}
    </li>
  )
}
