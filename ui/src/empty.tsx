/** What the Lines tab shows without lines: why the search finds none, or how to send the first ones. */

import { useEffect } from 'preact/hooks'
import { get, may, rfc3339ToNanos, tenant } from './api'
import type { FeedState } from './feed'
import { Icon } from './icons'
import { type Feeds, showsFeed } from './lines'
import { ViewLink } from './link'
import { type Loaded, useLoad } from './load'
import { type RejectionList, Rejections, concerns, unknownDistributors, useRejections } from './rejections'
import { Failure } from './report'
import { copyToClipboard, query, refreshCount, utc, view } from './state'
import { SECOND, type TimeRange, formatAgo, formatShort, now, resolveRange } from './time'

const POLL_INTERVAL_MS = 2000

/** See `/api/v1/search/explanation`. */
interface Reason {
  kind: 'no_logs' | 'empty_range' | 'outside_range' | 'term' | 'spelling'
  message: string
  search?: string
  time?: string
}

export interface Emptiness {
  /** Unset while they load, and after an error. */
  reasons?: Reason[]
  error?: string
  /** False if the server gave up before it had tried everything. */
  isComplete: boolean
  rejections: Loaded<RejectionList | undefined>
  /** True if there are no logs at any time, and the user could send some. */
  isNewStore: boolean
}

/** Finds out why the displayed search is empty, once it has covered its range. */
export function useEmptiness({ current, next }: Feeds): Emptiness {
  const state = current?.state.value
  const isEmpty = showsFeed.value && !!state && !state.entries.length && state.hasOldest && !state.error
  const { query: text, range } = view.value
  const isSettled = isEmpty && !next && current?.query === query.value

  const { value, error, isLoading } = useLoad(
    async (abort) => {
      if (!isEmpty) return undefined
      // The previous explanation stays until the next search has ended.
      if (!isSettled) return new Promise<never>(() => {})
      const params = { text, ...resolveRange(range) }
      return get<{ reasons: Reason[]; is_complete: boolean }>('api/v1/search/explanation', abort, params)
    },
    [isEmpty, isSettled, text, range],
  )
  const rejections = useRejections(isEmpty, [text, range])

  const isNewStore = showsFeed.value && value?.reasons[0]?.kind === 'no_logs' && may('write')
  useEffect(() => {
    // A refresh would abort the request for the rejections, which waits for members that hang.
    if (!isNewStore || rejections.isLoading) return
    const timer = setInterval(() => document.hidden || refreshCount.value++, POLL_INTERVAL_MS)
    return () => clearInterval(timer)
  }, [isNewStore, rejections.isLoading])
  // The first line may have come by the live tail, before its labels were known.
  useEffect(() => (isNewStore ? () => void refreshCount.value++ : undefined), [isNewStore])

  const reasons = isLoading ? undefined : value?.reasons
  return { reasons, error, isComplete: value?.is_complete ?? true, rejections, isNewStore }
}

export function NoResults({ state, emptiness }: { state: FeedState; emptiness: Emptiness }) {
  if (state.error || (state.interruption?.message && !state.searched)) return null
  if (state.loading || state.interruption) return <p class="empty muted">No matching lines so far.</p>

  const { reasons, error, isComplete, rejections } = emptiness
  const { query: text, range } = view.value
  // If the search has matches elsewhere, those are the ones to show.
  const hasMatches = reasons?.some(({ kind }) => kind === 'outside_range')
  return (
    <div class="empty no-results">
      <h2>{text.trim() ? 'No lines match in this time range' : 'No logs in this time range'}</h2>
      <Failure name="The reason" error={error} />
      <ul aria-label="Reasons" aria-busy={!reasons && !error}>
        {!reasons && !error && <li class="muted">Finding out why…</li>}
        {reasons?.map((reason) => (
          <li key={reason.message}>
            {reason.message} {!(hasMatches && reason.kind === 'empty_range') && <Remedy reason={reason} />}
          </li>
        ))}
        {reasons && !isComplete && (
          <li class="muted">
            There was no time to check everything.{' '}
            {range.from !== 'now-7d' && (
              <ViewLink change={{ range: { from: 'now-7d', to: 'now' } }}>Search the last 7 days</ViewLink>
            )}
          </li>
        )}
      </ul>
      <RejectionNotice loaded={rejections} search={text} />
    </div>
  )
}

function Remedy({ reason: { kind, search, time } }: { reason: Reason }) {
  if (time) {
    const at = BigInt(rfc3339ToNanos(time))
    return (
      <ViewLink change={{ range: rangeAround(at), ...(kind === 'empty_range' && { query: '' }) }}>
        Go to the nearest, {formatShort(at, utc.value)}
        {at < now() && ` (${formatAgo(at)})`}
      </ViewLink>
    )
  }
  if (search === undefined) return null
  return (
    <ViewLink change={{ query: search }}>
      {kind === 'spelling' ? <code>{search}</code> : search ? 'Search without it' : 'Show all logs'}
    </ViewLink>
  )
}

/** Returns a range of a day that begins or ends near `at`, on the side away from the current range. */
function rangeAround(at: bigint): TimeRange {
  const day = 86400n * SECOND
  const margin = 60n * SECOND
  if (at < resolveRange(view.value.range).start) return { from: String(at - day), to: String(at + margin) }
  return { from: String(at - margin), to: at < now() && at + day > now() ? 'now' : String(at + day) }
}

/** Shows the rejections that concern `search`. The others get one line. */
function RejectionNotice({
  loaded: { value, error },
  search,
}: {
  loaded: Emptiness['rejections']
  search: string
}) {
  const relevant = value?.rejections.filter((rejection) => concerns(rejection, search)) ?? []
  if (relevant.length)
    return (
      <section class="rejected" aria-label="Rejected pushes">
        <h2>The server has rejected logs in the last hour</h2>
        <Rejections rejections={relevant} isPartial={!!value?.unknown_distributors} />
      </section>
    )
  if (!value?.rejections.length)
    return <Failure name="Rejected pushes" error={error ?? unknownDistributors(value)} />
  return (
    <p class="other-rejections muted">
      <ViewLink change={{ tab: 'status', query: '' }}>Status</ViewLink> lists pushes that were rejected in the last
      hour.
    </p>
  )
}

/** Welcome screen for an empty store. */
export function Welcome({ emptiness }: { emptiness: Emptiness }) {
  const baseUrl = new URL('../', import.meta.url).href
  // The tenant may come from a link, and must not end up as a command in the reader's shell.
  const tenantHeader = /^[\w.-]+$/.test(tenant.value) ? ` -H 'X-Scope-OrgID: ${tenant.value}'` : ''
  const command = `curl ${baseUrl}loki/api/v1/push${tenantHeader} \\
  -H 'Content-Type: application/json' -d '{"streams": [{
  "stream": {"app": "hello"}, "values": [["'$(date +%s%N)'", "the first line"]]}]}'`
  return (
    <main class="single">
      <div class="empty welcome">
        <RejectionNotice loaded={emptiness.rejections} search="" />
        <h2>
          {emptiness.rejections.value?.rejections.length
            ? 'No logs are stored yet'
            : 'Skald is ready to receive logs'}
        </h2>
        {tenant.value && (
          <p>
            The tenant <b>{tenant.value}</b> has no logs. If you expected some, check its name.
          </p>
        )}
        <p>Push a test line, and it will appear here:</p>
        <pre tabIndex={0}>{command}</pre>
        <button class="primary" onClick={() => copyToClipboard(command, 'Command')}>
          <Icon name="copy" />
          Copy command
        </button>
        <p class="muted">
          Point Promtail, Alloy, Fluent Bit, Vector or OpenTelemetry at <code>{baseUrl}loki/api/v1/push</code> or{' '}
          <code>{baseUrl}otlp/v1/logs</code>. To explore sample data, run <code>skald demo</code>. For your own
          files, run <code>skald view PATH</code>.
        </p>
      </div>
    </main>
  )
}
