/** The state of the store, for who runs it: alerts, queries that run, what comes in, what is kept, and who works on it. */

import { useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useEffect } from 'preact/hooks'
import * as api from './api'
import { grouped } from './histogram'
import { everything, linesOf } from './logql'
import { runs, show, tell, utc, view } from './state'
import { ago, lengthName, parseTime, resolve, short, SECOND } from './time'

interface Table {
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

interface Alert {
  labels: api.Labels
  annotations: api.Labels
  state: string
  activeAt: string
}

interface Rule {
  name: string
  query: string
  lastError?: string
}

interface State {
  alerts: Alert[]
  rules: Rule[]
  volumes: [string, number][]
  streams: number
  tables: Table[]
  retention: string
  members: Member[]
  deletes: DeleteRequest[]
}

const REFRESH_EVERY = 10_000
const LOOK_AT_QUERIES_EVERY = 2000

export function size(bytes: number): string {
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

const at = (text: string) => parseTime(text, 0n) ?? 0n

/** Says how long entries are kept, or nothing if the account may not see the settings. */
async function retention(abort: AbortSignal): Promise<string> {
  const text = async (path: string) => (await api.request(path, {}, { signal: abort })).text()
  const [config, limits] = await Promise.all([text('config'), text('config/tenant/v1/limits')])
  const period = limits.match(/^ *retention_period: *(\S+)/m)?.[1] ?? '0s'
  if (!/^ *retention_enabled: *true/m.test(config) || /^0\w*$/.test(period)) return 'Lines are kept for ever.'
  return `Lines are kept for ${period}${/^ *retention_stream: *$/m.test(limits) ? ', some streams for another time' : ''}.`
}

async function load(from: string, to: string, abort: AbortSignal): Promise<State> {
  // Whoever may read only sees less, and a process has the routes of its roles only.
  const or = <T,>(answer: Promise<T>, otherwise: T) => answer.catch(() => otherwise)
  const get = <T,>(path: string) => api.get<T>(path, abort)
  const { start, end } = resolve({ from, to })
  const [alerts, groups, volumes, streams, tables, kept, members, deletes] = await Promise.all([
    or(
      get<{ data: { alerts: Alert[] } }>('prometheus/api/v1/alerts').then(({ data }) => data.alerts ?? []),
      [],
    ),
    or(
      get<{ data: { groups: { rules: Rule[] }[] } }>('prometheus/api/v1/rules').then(
        ({ data }) => data.groups ?? [],
      ),
      [],
    ),
    or(api.volumes(everything.value, 'service_name', start, end, abort), []),
    or(api.streams(everything.value, start, end, abort), 0),
    or(
      get<{ tables: Table[] }>('compactor/status').then((answer) => answer.tables),
      [],
    ),
    or(retention(abort), ''),
    or(
      get<{ members: Member[] }>('memberlist').then((answer) => answer.members),
      [],
    ),
    or(get<DeleteRequest[]>('loki/api/v1/delete'), []),
  ])
  return {
    alerts,
    rules: groups.flatMap(({ rules }) => rules),
    volumes,
    streams,
    tables,
    retention: kept,
    members,
    deletes,
  }
}

export function Store() {
  const state = useSignal<State | undefined>(undefined)
  const { from, to } = view.value.range

  useEffect(() => {
    const abort = new AbortController()
    const refresh = () =>
      load(from, to, abort.signal).then((found) => {
        if (!abort.signal.aborted) state.value = found
      })
    void refresh()
    const timer = setInterval(() => !document.hidden && void refresh(), REFRESH_EVERY)
    return () => {
      abort.abort()
      clearInterval(timer)
    }
  }, [from, to, runs.value])

  if (!state.value) return <p class="empty quiet">Loading…</p>
  const { alerts, rules, volumes, streams, tables, members, deletes } = state.value
  return (
    <div class="store">
      <Alerts alerts={alerts} rules={rules} />
      <RunningQueries />
      <ComingIn volumes={volumes} streams={streams} />
      {(tables.length > 0 || state.value.retention) && (
        <Section title="What is kept" says={state.value.retention}>
          {tables.length > 0 && <Tables tables={tables} />}
        </Section>
      )}
      {deletes.length > 0 && (
        <Section title="Delete requests">
          <Rows names={['Query', '#Status']}>
            {deletes.map(({ request_id, query, status }) => (
              <tr key={request_id}>
                <td>
                  <code>{query}</code>
                </td>
                <td class="number">{status}</td>
              </tr>
            ))}
          </Rows>
        </Section>
      )}
      {members.length > 0 && (
        <Section title="Processes">
          <Rows names={['Name', 'Roles', 'State', '#Last heard']}>
            {members.map(({ name, roles, state, alive, last_heartbeat }) => (
              <tr key={name}>
                <td>{name}</td>
                <td>{roles.join(', ')}</td>
                <td class={alive ? '' : 'errors'}>{alive ? state.toLowerCase() : 'gone'}</td>
                <td class="number">{ago(at(last_heartbeat))}</td>
              </tr>
            ))}
          </Rows>
        </Section>
      )}
    </div>
  )
}

function Section({ title, says, children }: { title: string; says?: string; children?: ComponentChildren }) {
  return (
    <section>
      <h2>{title}</h2>
      {says && <p>{says}</p>}
      {children}
    </section>
  )
}

/** A table. Names with `#` are those of columns with numbers. */
function Rows({ names, children }: { names: string[]; children: ComponentChildren }) {
  return (
    <div class="wide">
      <table>
        <thead>
          <tr>
            {names.map((name) => (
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

function Alerts({ alerts, rules }: { alerts: Alert[]; rules: Rule[] }) {
  const failing = rules.filter(({ lastError }) => lastError)
  if (!alerts.length && !failing.length) return null
  const sorted = [...alerts].sort((a, b) => a.state.localeCompare(b.state) || (a.activeAt < b.activeAt ? 1 : -1))
  return (
    <Section title="Alerts">
      <Rows names={['Alert', 'About', 'State', '#Since']}>
        {sorted.map(({ labels: { alertname, ...labels }, annotations, state, activeAt }) => (
          <tr key={JSON.stringify(labels) + alertname}>
            <td>
              <button
                class="link"
                title="Show the lines that the rule looks at"
                onClick={() =>
                  show({ query: linesOf(rules.find(({ name }) => name === alertname)?.query ?? ''), tab: 'lines' })
                }
              >
                {alertname}
              </button>
            </td>
            <td>
              {annotations.summary ?? annotations.description}{' '}
              <span class="quiet">
                {Object.entries(labels)
                  .map(([name, value]) => `${name}=${value}`)
                  .join(' ')}
              </span>
            </td>
            <td class={state === 'firing' ? 'errors' : ''}>{state}</td>
            <td class="number">{ago(at(activeAt))}</td>
          </tr>
        ))}
        {failing.map(({ name, lastError }) => (
          <tr key={`rule ${name}`}>
            <td>{name}</td>
            <td>{lastError}</td>
            <td class="errors">rule fails</td>
            <td />
          </tr>
        ))}
      </Rows>
    </Section>
  )
}

/** The queries that the server works on, with a button that ends one. */
function RunningQueries() {
  const found = useSignal<api.ActiveQuery[]>([])
  useEffect(() => {
    const abort = new AbortController()
    const look = () =>
      api.activeQueries(abort.signal).then(
        (all) => (found.value = all),
        () => {},
      )
    void look()
    const timer = setInterval(() => !document.hidden && void look(), LOOK_AT_QUERIES_EVERY)
    return () => {
      abort.abort()
      clearInterval(timer)
    }
  }, [])
  const end = async ({ id }: api.ActiveQuery) => {
    try {
      await api.request(`api/v1/active-queries/${id}`, {}, { method: 'DELETE' })
      found.value = found.value.filter((query) => query.id !== id)
    } catch (error) {
      tell((error as Error).message)
    }
  }
  if (!found.value.length) return <Section title="Queries" says="No query runs at this moment." />
  return (
    <Section title="Queries">
      <Rows names={['Query', 'Tenant', '#Runs for', '#Lines', '']}>
        {found.value.map((query) => (
          <tr key={query.id}>
            <td>
              <code>{query.query}</code>
            </td>
            <td>{query.tenant}</td>
            <td class="number">{lengthName(query.seconds)}</td>
            <td class="number">{query.entries ? grouped(query.entries) : ''}</td>
            <td class="number">
              <button class="link" onClick={() => void end(query)}>
                End it
              </button>
            </td>
          </tr>
        ))}
      </Rows>
    </Section>
  )
}

function ComingIn({ volumes, streams }: { volumes: [string, number][]; streams: number }) {
  const span = resolve(view.value.range)
  const seconds = Number((span.end - span.start) / SECOND) || 1
  const total = volumes.reduce((sum, [, bytes]) => sum + bytes, 0)
  return (
    <Section
      title="What comes in"
      says={`${size(total)} in ${lengthName(seconds)}, ${size(total / seconds)} a second, from ${grouped(streams)} streams`}
    >
      <Rows names={['Service', '#Bytes', '#Share']}>
        {volumes.slice(0, 20).map(([name, bytes]) => (
          <tr key={name}>
            <td>
              <button
                class="link"
                onClick={() => show({ query: `{service_name=${JSON.stringify(name)}}`, tab: 'lines' })}
              >
                {name}
              </button>
            </td>
            <td class="number">{size(bytes)}</td>
            <td class="number">{((bytes / (total || 1)) * 100).toFixed(1)} %</td>
          </tr>
        ))}
      </Rows>
    </Section>
  )
}

function Tables({ tables }: { tables: Table[] }) {
  return (
    <Rows names={['Tenant', '#Lines', '#Stored', '#As sent', '#Blocks', '#To merge', '#Since']}>
      {tables.map((table) => [
        <tr key={table.tenant}>
          <td>{table.tenant}</td>
          <td class="number">{grouped(table.rows)}</td>
          <td class="number">{size(table.bytes)}</td>
          <td class="number">{size(table.raw_bytes)}</td>
          <td class="number">{grouped(table.blocks)}</td>
          <td class="number">{grouped(table.pending.merges)}</td>
          <td class="number">{table.oldest_entry ? short(at(table.oldest_entry), utc.value) : '–'}</td>
        </tr>,
        table.last_error && (
          <tr key={`${table.tenant} error`}>
            <td colSpan={7} class="errors">
              {table.last_error}
            </td>
          </tr>
        ),
      ])}
    </Rows>
  )
}
