/** Status page: the health of the cluster, and what an operator looks at next. Each part loads by itself. */

import type { ComponentChildren } from 'preact'
import { type Signal, useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import * as api from './api'
import { formatCount } from './histogram'
import { ViewLink } from './link'
import { type Loaded, useAction, useLoad } from './load'
import { matchAllSelector } from './logql'
import { MetricChart } from './metric'
import { parseQuantity } from './numbers'
import { type RejectionList, Rejections, maySeeRejections, unknownDistributors, useRejections } from './rejections'
import { Failure } from './report'
import { useNotifications } from './ruler'
import { utc, view } from './state'
import { SECOND, formatAgo, formatDuration, formatShort, parseTime, resolveRange } from './time'

/** See `/api/v1/status`. */
interface Health {
  summary: string
  findings: Finding[]
}

interface Finding {
  fault: string
  what: string
  members: string[]
  since: string | null
  effect: string
  action: string
}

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

const REFRESH_INTERVAL_MS = 10_000
const QUERY_POLL_INTERVAL_MS = 2000
const CHART_DEADLINE_MS = 30_000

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

const usePart = <T,>(
  load: (abort: AbortSignal) => Promise<T>,
  inputs: unknown[] = [],
  refreshMs = REFRESH_INTERVAL_MS,
) => useLoad(load, inputs, { refreshMs, deadlineMs: api.DEADLINE_MS })

export function Status() {
  const findings = useSignal<Finding[]>([])
  const rejections = useRejections(maySeeRejections(), [], REFRESH_INTERVAL_MS)
  return (
    <div class="status">
      <HealthReport findings={findings} />
      <Figures rejections={rejections} />
      {!!rejections.value?.rejections.length && (
        <Section title="Rejected pushes" description="In the last hour, in whole or in part.">
          <Rejections
            rejections={rejections.value.rejections}
            isPartial={!!rejections.value.unknown_distributors}
          />
        </Section>
      )}
      {api.may('operate') && <Members findings={findings.value} />}
      <Ingestion />
      <ActiveQueries />
      {api.may('operate') && <Storage />}
      {api.may('operate') && <Retention />}
      {api.may('delete') && <DeleteRequests />}
    </div>
  )
}

/** Text with code in backticks. */
const Prose = ({ text }: { text: string }) => (
  <>{text.split(/`([^`]+)`/).map((part, i) => (i % 2 ? <code>{part}</code> : part))}</>
)

/** As the first part, it sends its request first. A browser sends six at a time, and those of other parts may hang. */
function HealthReport({ findings }: { findings: Signal<Finding[]> }) {
  const { value, error, isStale } = usePart((abort) => api.getWidest<Health>('api/v1/status', abort))
  useEffect(() => void (findings.value = value?.findings ?? []), [value])

  const state = !value || error ? '' : value.findings.length ? 'is-faulty' : 'is-healthy'
  return (
    <section class={`health ${state}`} aria-label="Health">
      <Failure name="Health" error={error} isStale={isStale} />
      {!value && !error && <p>Asking the members…</p>}
      {value && (
        <h2 aria-live="polite">
          {isStale && 'Earlier: '}
          <Prose text={value.summary} />
        </h2>
      )}
      {value?.findings.map(({ what, since, effect, action }, index) => (
        <div class="fault">
          {/* The summary has said what the first finding is. */}
          {index > 0 && (
            <h3>
              <Prose text={what} />
            </h3>
          )}
          <dl>
            <dt>Seen since</dt>
            <dd>
              {since
                ? `${formatShort(parseTimestamp(since), utc.value)} (${formatAgo(parseTimestamp(since))})`
                : 'unknown'}
            </dd>
            <dt>Effect</dt>
            <dd>
              <Prose text={effect} />
            </dd>
            <dt>What to do</dt>
            <dd>
              <Prose text={action} />
            </dd>
          </dl>
        </div>
      ))}
    </section>
  )
}

/** A section that shows what `children` makes of a loaded value, or why there is none. */
function Part<T>({
  title,
  of,
  children,
}: {
  title: string
  of: Loaded<T>
  children: (value: T) => ComponentChildren
}) {
  return (
    <Section title={title}>
      <Failure {...of} />
      {of.value !== undefined ? children(of.value) : of.isLoading && <p>Loading…</p>}
    </Section>
  )
}

function Members({ findings }: { findings: Finding[] }) {
  const members = usePart((abort) => api.get<{ members: Member[] }>('memberlist', abort))
  // A member that hangs counts as alive until it has missed several heartbeats.
  const faults = ({ name }: Member) =>
    findings.filter(({ members }) => members.includes(name)).map(({ fault }) => fault.replaceAll('_', ' '))
  const severity = (member: Member) => (member.alive ? Math.min(1, faults(member).length) : 2)
  const describe = (member: Member) =>
    member.alive ? [member.state.toLowerCase(), ...new Set(faults(member))].join(', ') : 'unreachable'
  return (
    <Part title="Cluster members" of={members}>
      {({ members }) => (
        <Table headers={['Name', 'State', 'Last heartbeat', 'Roles']}>
          {members
            .toSorted((a, b) => severity(b) - severity(a))
            .map((member) => (
              <tr key={member.name} class="member">
                <td>{member.name}</td>
                <td class={severity(member) ? 'errors' : ''}>{describe(member)}</td>
                <td>{formatAgo(parseTimestamp(member.last_heartbeat))}</td>
                <td>{member.roles.join(', ')}</td>
              </tr>
            ))}
        </Table>
      )}
    </Part>
  )
}

function Storage() {
  const status = usePart((abort) => api.get<{ tables: TableStatus[] }>('compactor/status', abort))
  return (
    <Part title="Storage at the compactor’s last pass" of={status}>
      {({ tables }) =>
        tables.length ? (
          <StorageTable tables={tables} />
        ) : (
          <p>The compactor of this process has not examined a table yet.</p>
        )
      }
    </Part>
  )
}

/** Formats a duration of the configuration, such as `720h`, as `30 days`. */
function formatPeriod(period = '0s'): string {
  const hours = (parseQuantity(period)?.value ?? NaN) / 3600
  if (hours === 0) return 'forever'
  if (!Number.isInteger(hours)) return `for ${period}`
  const [count, unit] = hours % 24 ? [hours, 'hour'] : [hours / 24, 'day']
  return `for ${formatCount(count)} ${unit}${count === 1 ? '' : 's'}`
}

/** Reads the retention settings from the YAML that the server writes. */
async function loadRetention(abort: AbortSignal) {
  const getText = async (path: string) => (await api.request(path, {}, { signal: abort })).text()
  const [config, allLimits] = await Promise.all([getText('config'), getText('config/tenant/v1/limits')])
  const limits = /^ *retention_enabled: *true/m.test(config) ? allLimits : ''
  const rules =
    limits
      .match(/^retention_stream:\n((?:[- ] .*\n)+)/m)?.[1]
      .split(/^-/m)
      .slice(1) ?? []
  const setting = (yaml: string, name: string) => yaml.match(new RegExp(`^ *${name}: "?(.*?)"?$`, 'm'))?.[1]
  return {
    period: formatPeriod(setting(limits, 'retention_period')),
    maxSize: setting(limits, 'retention_bytes')?.replace(/^0\D*$/, ''),
    overrides: rules.map((rule) => ({
      selector: setting(rule, 'selector')?.replace(/\\(["\\])/g, '$1'),
      period: formatPeriod(setting(rule, 'period')),
      priority: Number(setting(rule, 'priority') ?? 0),
    })),
  }
}

const Retention = () => (
  <Part title="Retention" of={usePart(loadRetention)}>
    {({ period, maxSize, overrides }) => (
      <>
        <p>
          Logs are kept {period}
          {overrides.length > 0 && ', apart from the streams below, for which the highest priority wins'}.
          {maxSize && ` The oldest are removed when the tenant stores more than ${maxSize}.`}
        </p>
        {overrides.length > 0 && (
          <Table headers={['Streams', 'Kept', '#Priority']}>
            {overrides
              .toSorted((a, b) => b.priority - a.priority)
              .map(({ selector, period, priority }) => (
                <tr>
                  <td>
                    <code>{selector}</code>
                  </td>
                  <td>{period}</td>
                  <td class="number">{priority}</td>
                </tr>
              ))}
          </Table>
        )}
      </>
    )}
  </Part>
)

function DeleteRequests() {
  const requests = usePart((abort) => api.get<DeleteRequest[]>('loki/api/v1/delete', abort))
  if (!requests.error && !requests.value?.length) return null
  return (
    <Part title="Delete requests" of={requests}>
      {(requests) => (
        <Table headers={['Query', '#Status']}>
          {requests.map(({ request_id, query, status }) => (
            <tr key={request_id}>
              <td>
                <code>{query}</code>
              </td>
              <td class="number">{status}</td>
            </tr>
          ))}
        </Table>
      )}
    </Part>
  )
}

function Section({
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
  const active = usePart(api.activeQueries, [], QUERY_POLL_INTERVAL_MS)
  const { run, error } = useAction()
  const cancel = (id: string) => run(() => api.request(`api/v1/active-queries/${id}`, {}, { method: 'DELETE' }))
  const mayCancel = api.may('admin') || api.may('operate')
  return (
    <Part title="Active queries" of={active}>
      {(queries) =>
        queries.length ? (
          <>
            {error && <p role="alert">Not canceled: {error}</p>}
            <Table headers={['Query', 'Tenant', '#Duration', '#Lines', ...(mayCancel ? ['#Action'] : [])]}>
              {queries.map((query) => (
                <tr key={query.id}>
                  <td>
                    <code>{query.query}</code>
                  </td>
                  <td>{query.tenant}</td>
                  <td class="number">{formatDuration(query.seconds)}</td>
                  <td class="number">{query.entries ? formatCount(query.entries) : ''}</td>
                  {mayCancel && (
                    <td class="number">
                      <button class="link" onClick={() => cancel(query.id)}>
                        Cancel
                      </button>
                    </td>
                  )}
                </tr>
              ))}
            </Table>
          </>
        ) : (
          !active.error && <p>No queries are running.</p>
        )
      }
    </Part>
  )
}

const Ingestion = () => (
  <Section title="Ingestion" description="Bytes per second, by the time of the lines.">
    <MetricChart
      queryForStep={(step) => `sum(bytes_rate(${matchAllSelector.value} [${step}s]))`}
      points={60}
      hidesSources
      isAdditive
      deadlineMs={CHART_DEADLINE_MS}
    />
  </Section>
)

function Figures({ rejections }: { rejections: Loaded<RejectionList | undefined> }) {
  const { range } = view.value
  const { start, end } = resolveRange(range)
  const build = usePart((abort) => api.get<{ skaldVersion: string }>('loki/api/v1/status/buildinfo', abort))
  const ingested = usePart((abort) => api.indexStats(matchAllSelector.value, start, end, abort), [range])
  // This adds up all blocks, so it is not refreshed.
  const stored = usePart(
    (abort) => api.get<{ stored_bytes: number }>('api/v1/cost', abort, { start: 1, patterns: 0, limit: 1 }),
    [],
    0,
  )
  const sent = useNotifications(REFRESH_INTERVAL_MS)

  const pushes = rejections.value?.rejections.reduce((sum, { pushes }) => sum + pushes, 0)
  const unanswered = unknownDistributors(rejections.value)
  return (
    <dl class="figures">
      <Figure name="Version" of={build} show={({ skaldVersion }) => skaldVersion} />
      <Figure
        name={`Logs in ${formatDuration(Number((end - start) / SECOND))}`}
        of={ingested}
        show={({ bytes }) => formatBytes(bytes)}
      />
      <Figure name="Streams" of={ingested} show={({ streams }) => formatCount(streams)} />
      <Figure
        name="Stored size"
        of={stored}
        show={({ stored_bytes }) => (
          <ViewLink title="Show stored bytes by service" change={{ tab: 'cost' }}>
            {formatBytes(stored_bytes)}
          </ViewLink>
        )}
      />
      <Figure
        name="Lag of the run monitor"
        of={sent}
        show={({ monitor_lag_seconds: lag }) => (lag === null ? 'off' : `${formatCount(lag)} s`)}
      />
      {maySeeRejections() && (
        <Figure
          name="Rejected pushes in 1h"
          of={
            unanswered && !pushes
              ? { error: rejections.error ?? unanswered, isLoading: false }
              : { ...rejections, value: pushes }
          }
          show={(pushes) => (unanswered ? 'at least ' : '') + formatCount(pushes)}
        />
      )}
    </dl>
  )
}

function Figure<T>({ name, of, show }: { name: string; of: Loaded<T>; show: (value: T) => ComponentChildren }) {
  return (
    <div>
      <dt>{name}</dt>
      <dd>
        {of.isLoading ? '…' : of.value !== undefined && show(of.value)}
        <Failure {...of} />
      </dd>
    </div>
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
