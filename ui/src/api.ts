/** HTTP client for the Loki API and for Skald's extensions under `api/v1`. The UI has no private endpoints. */

import { signal } from '@preact/signals'
import { type Account, type Permission, initialTenant, mayRead, readableTenants, tenantAccess } from './account'

/** Root of the API, including any path prefix that a proxy adds. */
const BASE_URL = new URL('../', import.meta.url)

export const linkedTenant = () => new URLSearchParams(location.search).get('tenant') ?? ''

/** Value of the `X-Scope-OrgID` header. Empty if the server determines the tenant itself. */
export const tenant = signal(linkedTenant() || (localStorage.getItem('tenant') ?? ''))
/** The tenant that the URL names, if the account may not read it. */
export const refusedTenant = signal('')
export const needsTenant = signal(false)
/** True from when a request finds the server unreachable, until one gets an answer. */
export const offline = signal(false)

/** Undefined if the server does not authenticate, or could not be reached. */
export const account = signal<Account | undefined>(undefined)
export const accountError = signal('')
export const isSignedOut = signal(false)

/** How long to wait for an answer that takes no search. The server itself ends a search that takes too long. */
export const DEADLINE_MS = 10_000

const fetchAccount = () => fetch(new URL('api/v1/whoami', BASE_URL), { signal: AbortSignal.timeout(DEADLINE_MS) })

/** Resolves when the account and its tenant are known. `index.html` preloads the response. */
export const accountLoaded = fetchAccount()
  .then(async (response) => {
    if (response.status === 401) return location.assign(signInUrl())
    if (!response.ok) throw await toError(response)
    const body = await response.json()
    if (body.kind === 'anonymous') return
    account.value = body
    // The logs of another tenant must not appear under a link's search.
    if (linkedTenant() && !mayRead(body, linkedTenant())) return void (refusedTenant.value = linkedTenant())
    const initial = initialTenant(body, tenant.value)
    tenant.value = initial ?? ''
    needsTenant.value = initial === undefined
  })
  .catch((error) => void (accountError.value = error.message))

/** Returns the current tenant, also if it needs no header. Empty if only the server knows it. */
export const tenantName = () =>
  tenant.value || (account.value && !needsTenant.value && readableTenants(account.value)[0]) || ''

/** Returns false if the server would refuse an action in the current tenant. */
export function may(permission: Permission | 'operate'): boolean {
  if (!account.value) return true
  if (permission === 'operate') return account.value.operate
  return tenantAccess(account.value, tenant.value)?.permissions.includes(permission) ?? false
}

/** Reloads the page in another tenant, which discards everything that was loaded from the current one. */
export function switchTenant(id: string) {
  localStorage.setItem('tenant', id)
  const url = new URL(location.href)
  url.searchParams.set('tenant', id)
  location.assign(url)
}

/** Returns the URL that signs in and then restores the current view. */
export const signInUrl = () => apiUrl('auth/login', { next: `/${location.search}` })

export async function signOut() {
  await request('auth/logout', {}, { method: 'POST' })
  isSignedOut.value = true
}

const SIGN_IN_TIMEOUT_MS = 30_000
let renewal: Promise<unknown> | undefined
/** Signs in again if the session has ended. Any other 401 would recur after that, and so cause a loop. */
async function renewSession() {
  const hasEnded = (await fetchAccount().catch(() => undefined))?.status === 401
  if (!hasEnded || isSignedOut.value) return void (renewal = undefined)
  location.assign(signInUrl())
  // The view stays free of errors until the browser has left. The user may also cancel the navigation.
  await new Promise((resolve) => setTimeout(resolve, SIGN_IN_TIMEOUT_MS))
  renewal = undefined
}

/** Like `fetch`, but names the tenant, and signs in again if the session has ended. */
async function fetchAsAccount(url: URL, options: RequestInit = {}): Promise<Response> {
  await accountLoaded
  const headers = new Headers(options.headers)
  if (tenant.value) headers.set('X-Scope-OrgID', tenant.value)
  const response = await fetch(url, { ...options, headers })
  if (response.status !== 401 || !account.value?.session) return response
  await (renewal ??= renewSession())
  // Another tab may have signed in meanwhile.
  return fetch(url, { ...options, headers })
}

export type Labels = Record<string, string>

/** Merges label sets into an object without a prototype, so that `constructor` is a name like any other. */
export const toLabels = <T = string>(...sets: (Record<string, T> | undefined)[]): Record<string, T> =>
  Object.assign(Object.create(null), ...sets)

export interface Entry {
  /** Unix timestamp in nanoseconds. */
  ts: string
  line: string
  /** Stream labels. */
  stream: Labels
  /** Structured metadata and labels extracted by the query's parsers. */
  fields: Labels
  /** Only the structured metadata, unless the entry is tailed. */
  metadata?: Labels
  /** True for an entry from the WebSocket, whose split into `stream` and `fields` is a guess. */
  isTailed?: boolean
}

export interface Series {
  metric: Labels
  values: [number, number][]
}

export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message)
  }
}

export type QueryParams = Record<string, string | bigint | number>

/** Builds the URL of an endpoint, omitting empty parameters. */
export function apiUrl(path: string, params: QueryParams): URL {
  const url = new URL(path, BASE_URL)
  for (const [name, value] of Object.entries(params)) {
    if (value !== '') url.searchParams.set(name, String(value))
  }
  return url
}

/** Why the answers to the requests with one signal may be incomplete. `useLoad` shows these above the page. */
export const receivedWarnings = new WeakMap<AbortSignal, string[]>()

function recordWarnings(abort: AbortSignal | null | undefined, warnings: string[]) {
  if (abort) receivedWarnings.set(abort, [...new Set([...(receivedWarnings.get(abort) ?? []), ...warnings])])
}

const headerWarnings = (response: Response) => response.headers.get('x-skald-warning')?.split(', ') ?? []

async function getJson(path: string, params: QueryParams, abort?: AbortSignal) {
  const body = await (await request(path, params, { signal: abort })).json()
  // An analysis shows the warnings of its report beside what they concern.
  if (path.startsWith('loki/')) recordWarnings(abort, body.warnings ?? [])
  return body
}

/** Returns true if the server answers, even that it is not ready. A 502 comes from a proxy. */
export const isReachable = () =>
  fetch(new URL('ready', BASE_URL), { signal: AbortSignal.timeout(DEADLINE_MS) }).then(
    ({ status }) => status !== 502,
    () => false,
  )

/** Proxies commonly reject request lines of more than 8 KB. */
const MAX_URL_LENGTH = 4096

/** Sends a request, as a form if its URL would be too long. Throws `ApiError` unless the status is 2xx. */
export async function request(
  path: string,
  params: QueryParams = {},
  options: RequestInit = {},
): Promise<Response> {
  const headers = { Accept: 'application/json', 'X-Loki-Response-Encoding-Flags': 'categorize-labels' }
  const url = apiUrl(path, params)
  const form = url.href.length > MAX_URL_LENGTH && { method: 'POST', body: new URLSearchParams(url.search) }
  if (form) url.search = ''
  const requestedTenant = tenant.value
  const response = await fetchAsAccount(url, { headers, ...form, ...options }).catch((error) => {
    if (error.name === 'TimeoutError') throw new ApiError(504, 'the server did not answer in time')
    if (options.signal?.aborted) throw error
    return new Response('the server cannot be reached', { status: 502 })
  })
  if (response.ok) {
    offline.value = false
    recordWarnings(options.signal, headerWarnings(response))
    return response
  }

  const error = await toError(response)
  // A gateway may fail to reach only the ruler. Then only the parts that need it fail.
  offline.value = error.status === 502 && !(await isReachable())
  // The user may have entered a tenant since the request was sent.
  if (error.status === 401 && error.message.includes('org id') && tenant.value === requestedTenant)
    needsTenant.value = true
  throw error
}

async function toError(response: Response): Promise<ApiError> {
  // A web page comes from a proxy.
  const text = response.headers.get('Content-Type')?.includes('html') ? '' : (await response.text()).trim()
  return new ApiError(response.status, text || `the request failed with status ${response.status}`)
}

/** Returns the headers with which a change fails unless its subject has `version`, or without one, does not exist. */
export const precondition = (version?: string): Record<string, string> =>
  version ? { 'If-Match': version } : { 'If-None-Match': '*' }

export const isAbort = (error: unknown) => error instanceof DOMException && error.name === 'AbortError'

export const isTimeout = (error: unknown) => error instanceof ApiError && error.status === 504

export const isUnavailable = (error: unknown) => error instanceof ApiError && [502, 503].includes(error.status)

export interface LogQuery {
  query: string
  start: bigint
  end: bigint
  limit: number
  direction: 'forward' | 'backward'
}

/** Runs a log query and returns its entries, sorted by timestamp in `query.direction`. */
export async function queryLogs(query: LogQuery, abort?: AbortSignal): Promise<Entry[]> {
  const body = await getJson('loki/api/v1/query_range', { ...query }, abort)
  if (body.data.resultType !== 'streams') throw new ApiError(400, 'expected a log query, got a metric query')
  const entries: Entry[] = body.data.result.flatMap((result: { stream: Labels; values: [string, string, any][] }) =>
    result.values.map(([ts, line, extra]) => ({
      ts,
      line,
      stream: toLabels(result.stream),
      fields: toLabels(extra?.structuredMetadata, extra?.parsed),
      metadata: extra?.structuredMetadata,
    })),
  )
  const sign = query.direction === 'forward' ? 1 : -1
  return entries.sort((a, b) => (a.ts < b.ts ? -sign : a.ts > b.ts ? sign : 0))
}

export interface EntriesQuery extends LogQuery {
  /** Cursor from the previous response, or empty for the first page. */
  cursor: string
}

/** Returns one page of entries and the cursor of the next page. The cursor is empty after the last page. */
export async function fetchEntries(
  query: EntriesQuery,
  abort?: AbortSignal,
): Promise<{ entries: Entry[]; next: string; warnings: string[] }> {
  const response = await request('api/v1/entries', { ...query }, { signal: abort })
  const next = response.headers.get('x-next-cursor') ?? ''
  const text = await response.text()
  const entries = text
    .split('\n')
    .filter((line) => line)
    .map((line): Entry => {
      const { timestamp, line: logLine, labels, metadata, parsed } = JSON.parse(line)
      return {
        ts: rfc3339ToNanos(timestamp),
        line: logLine,
        stream: toLabels(labels),
        fields: toLabels(metadata, parsed),
        metadata,
      }
    })
  return { entries, next, warnings: headerWarnings(response) }
}

/** Converts a UTC timestamp such as `2026-01-31T03:15:00.123456789Z` to Unix nanoseconds. */
export function rfc3339ToNanos(text: string): string {
  const [date, fraction = ''] = text.slice(0, -1).split('.')
  return `${Date.parse(`${date}Z`) / 1000}${fraction.padEnd(9, '0')}`
}

/** A query that is currently executing. */
export interface ActiveQuery {
  id: string
  route: string
  tenant: string
  query: string
  tags: string
  seconds: number
  entries: number
}

/** Fetches `path` for all tenants, or for the current tenant if the account or a proxy does not permit that. */
export async function getWidest<T>(path: string, abort?: AbortSignal): Promise<T> {
  if (!may('operate')) return getJson(path, {}, abort)
  return getJson(`${path}/all`, {}, abort).catch((error) => {
    if (![401, 403, 404].includes(error.status)) throw error
    return getJson(path, {}, abort)
  })
}

export const activeQueries = async (abort?: AbortSignal) =>
  (await getWidest<{ queries: ActiveQuery[] }>('api/v1/active-queries', abort)).queries

/** The executed plan of a query. See "Query plans" in docs/api.md. */
export interface Plan {
  steps: { step: string; blocks: number; pages: number; rows: number; bytes: number; seconds: number }[]
  rejections: { step: string; reason: string; blocks: number }[]
}

/** Runs a log query and returns only its plan. */
export async function explainLogs(query: LogQuery, abort?: AbortSignal): Promise<Plan> {
  return (await getJson('loki/api/v1/query_range', { ...query, explain: 'true' }, abort)).data.stats.explain
}

/** Evaluates a metric query over a time range, and passes its plan to `onPlan`. `step` is in seconds. */
export async function queryRange(
  query: string,
  start: bigint,
  end: bigint,
  step: number,
  abort?: AbortSignal,
  onPlan?: (plan: Plan) => void,
): Promise<Series[]> {
  const params = { query, start, end, step, explain: onPlan ? 'true' : '' }
  const body = await getJson('loki/api/v1/query_range', params, abort)
  onPlan?.(body.data.stats.explain)
  return body.data.result.map((result: { metric: Labels; values: [number, string][] }) => ({
    metric: toLabels(result.metric),
    values: result.values.map(([time, value]) => [time, Number(value.replace('Inf', 'Infinity'))]),
  }))
}

/** Evaluates a metric query at one instant and returns the samples in descending order of value. */
export async function queryInstant(query: string, time: bigint, abort?: AbortSignal): Promise<[Labels, number][]> {
  const body = await getJson('loki/api/v1/query', { query, time }, abort)
  const samples = body.data.result.map((result: { metric: Labels; value: [number, string] }) => [
    toLabels(result.metric),
    Number(result.value[1]),
  ])
  return samples.sort((a: [Labels, number], b: [Labels, number]) => b[1] - a[1])
}

export async function labelNames(start: bigint, end: bigint, abort?: AbortSignal): Promise<string[]> {
  return (await getJson('loki/api/v1/labels', { start, end }, abort)).data ?? []
}

export async function labelValues(name: string, start: bigint, end: bigint, query = ''): Promise<string[]> {
  const path = `loki/api/v1/label/${encodeURIComponent(name)}/values`
  return (await getJson(path, query ? { start, end, query } : { start, end })).data ?? []
}

export interface DetectedLabel {
  label: string
  cardinality: number
}

const MAX_UNDETECTED_LABELS = 20

/** Returns the labels of the streams, including those that `detected_labels` omits because their values are numbers. */
export async function streamLabels(
  query: string,
  start: bigint,
  end: bigint,
  abort?: AbortSignal,
): Promise<DetectedLabel[]> {
  const get = (path: string) => getJson(`loki/api/v1/${path}`, { query, start, end }, abort)
  const [detected, all] = await Promise.all([get('detected_labels'), get('labels')])
  const labels: DetectedLabel[] = detected.detectedLabels ?? []
  const known = new Set(labels.map(({ label }) => label))
  const omitted = ((all.data ?? []) as string[]).filter((name) => !known.has(name) && !name.startsWith('__'))
  const counted = omitted.slice(0, MAX_UNDETECTED_LABELS).map(async (label) => ({
    label,
    cardinality: (await get(`label/${encodeURIComponent(label)}/values`)).data?.length ?? 0,
  }))
  return [...labels, ...(await Promise.all(counted))]
}

export interface DetectedField {
  label: string
  type: string
  cardinality: number
  /** Parsers that extract the field, or null for structured metadata. */
  parsers: string[] | null
  jsonPath?: string[]
}

export async function fieldValues(name: string, query: string, start: bigint, end: bigint): Promise<string[]> {
  const path = `loki/api/v1/detected_field/${encodeURIComponent(name)}/values`
  return (await getJson(path, { query, start, end, line_limit: 1000 })).values ?? []
}

export async function detectedFields(
  query: string,
  start: bigint,
  end: bigint,
  abort?: AbortSignal,
): Promise<DetectedField[]> {
  return (await getJson('loki/api/v1/detected_fields', { query, start, end, line_limit: 500 }, abort)).fields ?? []
}

/** Returns the coverage of each field column: the fraction of stored entries in blocks that have the column. */
export async function fieldColumns(
  query: string,
  start: bigint,
  end: bigint,
  abort?: AbortSignal,
): Promise<Record<string, number>> {
  return toLabels((await getJson('api/v1/field-columns', { query, start, end }, abort)).fields)
}

/** Returns the number of streams that match a selector, and their raw bytes. */
export const indexStats = (
  query: string,
  start: bigint,
  end: bigint,
  abort?: AbortSignal,
): Promise<{ streams: number; bytes: number }> => getJson('loki/api/v1/index/stats', { query, start, end }, abort)

/** Fetches JSON from an endpoint. */
export const get = <T>(path: string, abort: AbortSignal, params: QueryParams = {}): Promise<T> =>
  getJson(path, params, abort)

/** Opens a live tail. Returns `undefined` if a tenant header is needed, which browser WebSockets cannot send. */
export function tail(query: string, start: bigint): WebSocket | undefined {
  if (tenant.value) return undefined
  const url = apiUrl('loki/api/v1/tail', { query, start, limit: 1000 })
  url.protocol = url.protocol.replace('http', 'ws')
  return new WebSocket(url)
}
