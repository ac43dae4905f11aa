/** Status page for operators: active queries, ingestion, storage, delete requests and cluster members. */

import { useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useEffect } from 'preact/hooks'
import * as api from './api'
import { formatCount } from './histogram'
import { ViewLink } from './link'
import { useLoad, useTicks } from './load'
import { matchAllSelector } from './logql'
import { MetricChart } from './metric'
import { type Rejection, Rejections, loadRejections } from './rejections'
import { fetchNotifications } from './ruler'
import { showToast, utc, view } from './state'
import { SECOND, formatAgo, formatDuration, formatShort, parseTime, resolveRange } from './time'

interface TableStatus {
  tenant: string
  rows: number
  bytes: number
  raw_bytes: number
  blocks: number
  oldest_entry: string | null
  last_error: string | null
  pending: { merges: number; removals: number; delete_requests: number }
}

interface Member {
  name: string
  roles: string[]
  state: string
  alive: boolean
  last_heartbeat: string
}

interface DeleteRequest {
  request_id: string
  query: string
  status: string
}

interface StatusData {
  version: string
  /** The bytes of the caller's streams, at all times. */
  stored?: number
  lag?: number | null
  ingested: { streams: number; bytes: number }
  rejections: Rejection[]
  tables: TableStatus[]
  retention: string
  members: Member[]
  deleteRequests: DeleteRequest[]
}

const REFRESH_INTERVAL_MS = 10_000
const QUERY_POLL_INTERVAL_MS = 2000

export function formatBytes(bytes: number): string {
  for (const [unit, name] of [
    [1e12, 'TB'],
    [1e9, 'GB'],
    [1e6, 'MB'],
    [1e3, 'kB'],
  ] as const) {
    if (bytes >= unit) return `${Number((bytes / unit).toPrecision(3))} ${name}`
  }
  return `${Math.round(bytes)} B`
}

const parseTimestamp = (text: string) => parseTime(text, 0n) ?? 0n

/** Describes the retention policy. Rejects if the account may not read the configuration. */
async function describeRetention(abort: AbortSignal): Promise<string> {
  const getText = async (path: string) => (await api.request(path, {}, { signal: abort })).text()
  const [config, limits] = await Promise.all([getText('config'), getText('config/tenant/v1/limits')])
  const period = limits.match(/^ *retention_period: *(\S+)/m)?.[1] ?? '0s'
  if (!/^ *retention_enabled: *true/m.test(config) || /^0\w*$/.test(period))
    return 'Logs are retained indefinitely.'
  return `Logs are retained for ${period}${/^ *retention_stream: *$/m.test(limits) ? ', with per-stream overrides' : ''}.`
}

async function loadStatus(from: string, to: string, abort: AbortSignal): Promise<StatusData> {
  // A permitted request can also fail: a proxy may refuse it, or this process may not run the required role.
  const load = async <T,>(permission: 'delete' | 'operate', send: () => Promise<T>, fallback: T) =>
    api.may(permission) ? send().catch(() => fallback) : fallback
  const get = <T,>(path: string) => api.get<T>(path, abort)
  const { start, end } = resolveRange({ from, to })
  const [version, lag, ingested, rejections, tables, retention, members, deleteRequests] = await Promise.all([
    get<{ skaldVersion: string }>('loki/api/v1/status/buildinfo').then(
      (build) => build.skaldVersion,
      () => 'unknown',
    ),
    fetchNotifications(abort).then(
      (sent) => sent.monitor_lag_seconds,
      () => undefined,
    ),
    api.indexStats(matchAllSelector.value, start, end, abort).catch(() => ({ streams: 0, bytes: 0 })),
    loadRejections(abort),
    load('operate', async () => (await get<{ tables: TableStatus[] }>('compactor/status')).tables, []),
    load('operate', () => describeRetention(abort), ''),
    load('operate', async () => (await get<{ members: Member[] }>('memberlist')).members, []),
    load('delete', () => get<DeleteRequest[]>('loki/api/v1/delete'), []),
  ])
  return { version, lag, ingested, rejections, tables, retention, members, deleteRequests }
}

export function Status() {
  const { from, to } = view.value.range
  const { value } = useLoad((abort) => loadStatus(from, to, abort), [from, to, useTicks(REFRESH_INTERVAL_MS)])
  const stored = useLoad(
    (abort) => api.get<{ stored_bytes: number }>('api/v1/cost', abort, { start: 1, patterns: 0, limit: 1 }),
    [],
  ).value?.stored_bytes
  if (!value) return <p class="empty muted">Loading…</p>

  const { rejections, tables, retention, members, deleteRequests } = value
  return (
    <div class="status">
      <Figures {...value} stored={stored} />
      {rejections.length > 0 && (
        <Section title="Rejected pushes" description="In the last hour, in whole or in part.">
          <Rejections rejections={rejections} />
        </Section>
      )}
      <Ingestion />
      <ActiveQueries />
      {(tables.length > 0 || retention) && (
        <Section title="Storage at the compactor’s last pass" description={retention}>
          {tables.length > 0 && <StorageTable tables={tables} />}
        </Section>
      )}
      {deleteRequests.length > 0 && (
        <Section title="Delete requests">
          <Table headers={['Query', '#Status']}>
            {deleteRequests.map(({ request_id, query, status }) => (
              <tr key={request_id}>
                <td>
                  <code>{query}</code>
                </td>
                <td class="number">{status}</td>
              </tr>
            ))}
          </Table>
        </Section>
      )}
      {members.length > 0 && (
        <Section title="Cluster members">
          <Table headers={['Name', 'Roles', 'State', '#Last heartbeat']}>
            {members.map(({ name, roles, state, alive, last_heartbeat }) => (
              <tr key={name}>
                <td>{name}</td>
                <td>{roles.join(', ')}</td>
                <td class={alive ? '' : 'errors'}>{alive ? state.toLowerCase() : 'unreachable'}</td>
                <td class="number">{formatAgo(parseTimestamp(last_heartbeat))}</td>
              </tr>
            ))}
          </Table>
        </Section>
      )}
    </div>
  )
}

export function Section({
  title,
  description,
  children,
}: {
  title: string
  description?: string
  children?: ComponentChildren
}) {
  return (
    <section>
      <h2>{title}</h2>
      {description && <p>{description}</p>}
      {children}
    </section>
  )
}

/** A table. A `#` prefix marks the header of a right-aligned column. */
export function Table({ headers, children }: { headers: string[]; children: ComponentChildren }) {
  return (
    <div class="table-scroll" tabIndex={0}>
      <table>
        <thead>
          <tr>
            {headers.map((name) => (
              <th key={name} class={name.startsWith('#') ? 'number' : ''}>
                {name.replace('#', '')}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>{children}</tbody>
      </table>
    </div>
  )
}

/** Lists the active queries, each with a cancel button if the account may cancel it. */
function ActiveQueries() {
  const queries = useSignal<api.ActiveQuery[]>([])
  useEffect(() => {
    const abort = new AbortController()
    const poll = () =>
      api.activeQueries(abort.signal).then(
        (active) => (queries.value = active),
        () => {},
      )
    void poll()
    const timer = setInterval(() => !document.hidden && void poll(), QUERY_POLL_INTERVAL_MS)
    return () => {
      abort.abort()
      clearInterval(timer)
    }
  }, [])
  const cancel = async ({ id }: api.ActiveQuery) => {
    try {
      await api.request(`api/v1/active-queries/${id}`, {}, { method: 'DELETE' })
      queries.value = queries.value.filter((query) => query.id !== id)
    } catch (error) {
      showToast((error as Error).message)
    }
  }
  if (!queries.value.length) return <Section title="Active queries" description="No queries are running." />
  const mayCancel = api.may('admin') || api.may('operate')
  return (
    <Section title="Active queries">
      <Table headers={['Query', 'Tenant', '#Duration', '#Lines', ...(mayCancel ? ['#Action'] : [])]}>
        {queries.value.map((query) => (
          <tr key={query.id}>
            <td>
              <code>{query.query}</code>
            </td>
            <td>{query.tenant}</td>
            <td class="number">{formatDuration(query.seconds)}</td>
            <td class="number">{query.entries ? formatCount(query.entries) : ''}</td>
            {mayCancel && (
              <td class="number">
                <button class="link" onClick={() => void cancel(query)}>
                  Cancel
                </button>
              </td>
            )}
          </tr>
        ))}
      </Table>
    </Section>
  )
}

function Ingestion() {
  const error = useSignal('')
  return (
    <Section title="Ingestion" description={error.value || 'Bytes per second, by the time of the lines.'}>
      <MetricChart
        queryForStep={(step) => `sum(bytes_rate(${matchAllSelector.value} [${step}s]))`}
        points={60}
        hidesSources
        isAdditive
        onError={(message) => (error.value = message)}
      />
    </Section>
  )
}

function Figures({ version, ingested, stored, lag, rejections }: StatusData) {
  const span = resolveRange(view.value.range)
  const figures = {
    Version: version,
    [`Logs in ${formatDuration(Number((span.end - span.start) / SECOND))}`]: formatBytes(ingested.bytes),
    Streams: formatCount(ingested.streams),
    'Stored size': (
      <ViewLink title="Show stored bytes by service" change={{ tab: 'cost' }}>
        {stored === undefined ? 'by service' : formatBytes(stored)}
      </ViewLink>
    ),
    'Lag of the run monitor': lag === undefined ? 'unknown' : lag === null ? 'off' : `${formatCount(lag)} s`,
    'Rejected pushes in 1h': formatCount(rejections.reduce((sum, { pushes }) => sum + pushes, 0)),
  }
  return (
    <dl class="figures">
      {Object.entries(figures).map(([name, value]) => (
        <div>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  )
}

function StorageTable({ tables }: { tables: TableStatus[] }) {
  return (
    <Table
      headers={['Tenant', '#Lines', '#Stored size', '#Raw size', '#Blocks', '#Pending merges', '#Oldest entry']}
    >
      {tables.map((table) => [
        <tr key={table.tenant}>
          <td>{table.tenant}</td>
          <td class="number">{formatCount(table.rows)}</td>
          <td class="number">{formatBytes(table.bytes)}</td>
          <td class="number">{formatBytes(table.raw_bytes)}</td>
          <td class="number">{formatCount(table.blocks)}</td>
          <td class="number">{formatCount(table.pending.merges)}</td>
          <td class="number">
            {table.oldest_entry ? formatShort(parseTimestamp(table.oldest_entry), utc.value) : '–'}
          </td>
        </tr>,
        table.last_error && (
          <tr key={`${table.tenant} error`}>
            <td colSpan={7} class="errors">
              {table.last_error}
            </td>
          </tr>
        ),
      ])}
    </Table>
  )
}
