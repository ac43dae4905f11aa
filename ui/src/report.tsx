/** What the analysis tabs share: loading a report, and displaying patterns. */

import { useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import { type QueryParams, request, tenant } from './api'
import type { Level } from './logql'
import { LogText } from './logtext'
import { navigate, query, refreshCount, utc, view } from './state'
import { plainText } from './terminal'
import { type TimeSpan, formatTimeInput, parseTime, resolveRange } from './time'

export interface Example {
  timestamp: string
  line: string
}

interface Loaded<T> {
  /** Unset while loading, and after an error. */
  report?: T
  error?: string
  /** The absolute time range and the parameters of the request. */
  span: TimeSpan
  params: QueryParams
}

/** Requests `path` for the current search, with `extraParams`. Reloads if the search or one of `inputs` changes. */
export function useReport<T>(
  path: string,
  extraParams: (span: TimeSpan) => QueryParams,
  inputs: string[],
): Loaded<T> {
  const { range } = view.value
  const key = JSON.stringify([query.value, range, refreshCount.value, tenant.value, inputs])
  const loaded = useSignal<(Loaded<T> & { key: string }) | undefined>(undefined)
  useEffect(() => {
    const abort = new AbortController()
    const span = resolveRange(range)
    const params = extraParams(span)
    request(path, { query: query.value, ...span, ...params }, { signal: abort.signal })
      .then((response) => response.json())
      .then(
        (report) => ({ report }),
        (cause) => ({ error: cause.message }),
      )
      .then((result) => abort.signal.aborted || (loaded.value = { key, span, params, ...result }))
    return () => abort.abort()
  }, [key])
  return loaded.value?.key === key ? loaded.value : { span: resolveRange(range), params: {} }
}

/** Opens the Lines tab. The range is absolute, so that it has the counted lines and no newer ones. */
export const showLines = (query: string, from: bigint | string, to: bigint | string) =>
  navigate({ query, range: { from: String(from), to: String(to) }, tab: 'lines' })

export function Pending({ error }: { error?: string }) {
  return error ? (
    <p class="empty" role="alert">
      {error}
    </p>
  ) : (
    <p class="empty muted">Loading…</p>
  )
}

export const Warnings = ({ warnings }: { warnings: string[] }) => (
  <>
    {warnings.map((text) => (
      <p class="note" key={text}>
        {text[0].toUpperCase() + text.slice(1)}.
      </p>
    ))}
  </>
)

export function formatShare(part: number, total: number): string {
  const percent = total ? (100 * part) / total : 0
  return part && percent < 0.1 ? '<0.1%' : `${percent.toFixed(part && percent < 10 ? 1 : 0)}%`
}

/** A pattern with its placeholders set off. Warnings and errors are also marked in words, not only by color. */
export function PatternText({ pattern, level }: { pattern: string; level: Level }) {
  return (
    <>
      {['critical', 'error', 'warn'].includes(level) && <b class="level">{level}</b>}
      {plainText(pattern)
        .split(/(<(?:[_#*]|\.\.\.)>)/)
        .map((part, i) => (i % 2 ? <i>{part}</i> : part))}
      {!pattern.trim() && <i>empty line</i>}
    </>
  )
}

export const Examples = ({ examples }: { examples: Example[] }) => (
  <div class="examples">
    {examples.map(({ timestamp, line }) => (
      <div>
        <span class="time">{formatTimeInput(parseTime(timestamp, 0n) ?? 0n, utc.value)}</span>{' '}
        <LogText text={line} compact />
      </div>
    ))}
  </div>
)
