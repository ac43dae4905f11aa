/** Requests to the server that the page comes from. Any client may use the same: most are Loki's, those below `api/v1` are Skald's. */

import { signal } from '@preact/signals'

/** The address below which the API lies, whatever prefix a proxy adds. */
const BASE = new URL('../', import.meta.url)

/** The tenant that requests name; empty where the server knows it. */
export const tenant = signal(localStorage.getItem('tenant') ?? '')
export const needsTenant = signal(false)
/** True while the server does not answer. */
export const offline = signal(false)

export type Labels = Record<string, string>

export interface Entry {
  /** Nanoseconds since 1970. */
  ts: string
  line: string
  /** The labels of the stream. */
  stream: Labels
  /** Structured metadata, and what the query parsed. */
  fields: Labels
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

export type Parameters = Record<string, string | bigint | number>

/** Returns the address of a route. Empty parameters are left out. */
export function address(path: string, parameters: Parameters): URL {
  const url = new URL(path, BASE)
  for (const [name, value] of Object.entries(parameters)) {
    if (value !== '') url.searchParams.set(name, String(value))
  }
  return url
}

const ask = async (path: string, parameters: Parameters, abort?: AbortSignal) =>
  (await request(path, parameters, { signal: abort })).json()

/** Sends a request. Its answer is one of success. */
export async function request(path: string, parameters: Parameters, options: RequestInit = {}): Promise<Response> {
  const headers: Record<string, string> = {
    Accept: 'application/json',
    'X-Loki-Response-Encoding-Flags': 'categorize-labels',
  }
  if (tenant.value) headers['X-Scope-OrgID'] = tenant.value
  const abort = options.signal
  let response
  try {
    response = await fetch(address(path, parameters), { headers, ...options })
  } catch (error) {
    if (!abort?.aborted) offline.value = true
    throw error
  }
  offline.value = response.status === 502 || response.status === 503
  if (response.ok) return response
  const text = (await response.text()).trim()
  if (response.status === 401 && text.includes('org id')) needsTenant.value = true
  throw new ApiError(response.status, text || `the server answered ${response.status}`)
}

export const isAbort = (error: unknown) => error instanceof DOMException && error.name === 'AbortError'

export interface LinesQuery {
  query: string
  start: bigint
  end: bigint
  limit: number
  direction: 'forward' | 'backward'
}

/** Returns entries in the order of the direction. */
export async function lines(query: LinesQuery, abort?: AbortSignal): Promise<Entry[]> {
  const answer = await ask('loki/api/v1/query_range', { ...query }, abort)
  if (answer.data.resultType !== 'streams') throw new ApiError(400, 'this query has numbers, not lines')
  const found: Entry[] = answer.data.result.flatMap((part: { stream: Labels; values: [string, string, any][] }) =>
    part.values.map(([ts, line, more]) => ({
      ts,
      line,
      stream: part.stream,
      fields: { ...more?.structuredMetadata, ...more?.parsed },
    })),
  )
  const sign = query.direction === 'forward' ? 1 : -1
  return found.sort((a, b) => (a.ts < b.ts ? -sign : a.ts > b.ts ? sign : 0))
}

export interface EntriesQuery extends LinesQuery {
  /** Where the last answer ended, or empty. */
  cursor: string
}

/** Returns a page of entries in the order of the direction, and the cursor of the next page, which is empty at the end. */
export async function entries(
  query: EntriesQuery,
  abort?: AbortSignal,
): Promise<{ entries: Entry[]; next: string }> {
  const answer = await request('api/v1/entries', { ...query }, { signal: abort })
  const next = answer.headers.get('x-next-cursor') ?? ''
  const text = await answer.text()
  const found = text
    .split('\n')
    .filter((line) => line)
    .map((line): Entry => {
      const { timestamp, line: said, labels, metadata, parsed } = JSON.parse(line)
      return { ts: nanoseconds(timestamp), line: said, stream: labels, fields: { ...metadata, ...parsed } }
    })
  return { entries: found, next }
}

/** Reads a time like `2026-01-31T03:15:00.123456789Z`. */
function nanoseconds(text: string): string {
  const [date, fraction = ''] = text.slice(0, -1).split('.')
  return `${Date.parse(`${date}Z`) / 1000}${fraction.padEnd(9, '0')}`
}

/** A query that the server works on. */
export interface ActiveQuery {
  id: string
  route: string
  tenant: string
  query: string
  tags: string
  seconds: number
  entries: number
}

/** Returns the queries that run: of all tenants if the account may see them, else of its own. */
export async function activeQueries(abort?: AbortSignal): Promise<ActiveQuery[]> {
  const all = await ask('api/v1/active-queries/all', {}, abort).catch(() => ask('api/v1/active-queries', {}, abort))
  return all.queries
}

/** Returns the points of a metric query over a range. */
export async function series(
  query: string,
  start: bigint,
  end: bigint,
  step: number,
  abort?: AbortSignal,
): Promise<Series[]> {
  const answer = await ask('loki/api/v1/query_range', { query, start, end, step }, abort)
  return answer.data.result.map((part: { metric: Labels; values: [number, string][] }) => ({
    metric: part.metric,
    values: part.values.map(([at, value]) => [at, Number(value)]),
  }))
}

/** Returns the values of a metric query at one time, the largest first. */
export async function values(query: string, time: bigint, abort?: AbortSignal): Promise<[Labels, number][]> {
  const answer = await ask('loki/api/v1/query', { query, time }, abort)
  const found = answer.data.result.map((part: { metric: Labels; value: [number, string] }) => [
    part.metric,
    Number(part.value[1]),
  ])
  return found.sort((a: [Labels, number], b: [Labels, number]) => b[1] - a[1])
}

export async function labelNames(start: bigint, end: bigint): Promise<string[]> {
  return (await ask('loki/api/v1/labels', { start, end })).data ?? []
}

export async function labelValues(name: string, start: bigint, end: bigint, query = ''): Promise<string[]> {
  const path = `loki/api/v1/label/${encodeURIComponent(name)}/values`
  return (await ask(path, query ? { start, end, query } : { start, end })).data ?? []
}

export interface DetectedLabel {
  label: string
  cardinality: number
}

export async function labels(
  query: string,
  start: bigint,
  end: bigint,
  abort?: AbortSignal,
): Promise<DetectedLabel[]> {
  return (await ask('loki/api/v1/detected_labels', { query, start, end }, abort)).detectedLabels ?? []
}

export interface Field {
  label: string
  type: string
  cardinality: number
  /** The parsers that find it; null for structured metadata. */
  parsers: string[] | null
}

export async function fields(query: string, start: bigint, end: bigint, abort?: AbortSignal): Promise<Field[]> {
  return (await ask('loki/api/v1/detected_fields', { query, start, end, line_limit: 500 }, abort)).fields ?? []
}

/** Returns for each field that has a column the share of the stored lines for which it has one. */
export async function fieldColumns(
  query: string,
  start: bigint,
  end: bigint,
  abort?: AbortSignal,
): Promise<Record<string, number>> {
  return (await ask('api/v1/field-columns', { query, start, end }, abort)).fields
}

/** Returns the bytes of each value of a label, the largest first. */
export async function volumes(
  query: string,
  label: string,
  start: bigint,
  end: bigint,
  abort?: AbortSignal,
): Promise<[string, number][]> {
  const answer = await ask('loki/api/v1/index/volume', { query, start, end, targetLabels: label }, abort)
  return answer.data.result.map((part: { metric: Labels; value: [number, string] }) => [
    part.metric[label],
    Number(part.value[1]),
  ])
}

/** Returns the number of streams that a selector matches. */
export const streams = async (query: string, start: bigint, end: bigint, abort?: AbortSignal): Promise<number> =>
  (await ask('loki/api/v1/index/stats', { query, start, end }, abort)).streams

/** Returns what a route without parameters answers. */
export const get = <T>(path: string, abort: AbortSignal): Promise<T> => ask(path, {}, abort)

export interface Pattern {
  pattern: string
  level?: string
  samples: [number, number][]
}

export async function patterns(query: string, start: bigint, end: bigint, abort?: AbortSignal): Promise<Pattern[]> {
  return (await ask('loki/api/v1/patterns', { query, start, end }, abort)).data ?? []
}

/** Follows a query. The socket cannot name a tenant, so `undefined` is returned where one has to be named. */
export function tail(query: string, start: bigint): WebSocket | undefined {
  if (tenant.value) return undefined
  const url = address('loki/api/v1/tail', { query, start, limit: 1000 })
  url.protocol = url.protocol.replace('http', 'ws')
  return new WebSocket(url)
}
