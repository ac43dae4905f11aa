/** What the analysis tabs share: loading a report, and displaying patterns. */

import { type Signal, useSignal } from '@preact/signals'
import { useEffect, useRef } from 'preact/hooks'
import { type QueryParams, get, tenant } from './api'
import { useLoad } from './load'
import type { Level } from './logql'
import { LogText } from './logtext'
import { splitPattern } from './slots'
import { navigate, query, refreshCount, utc, view } from './state'
import { type TimeSpan, formatTimeInput, parseTime, resolveRange } from './time'

export interface Example {
  timestamp: string
  line: string
}

interface Loaded<T> {
  /** Unset until it has loaded once. */
  report?: T
  error?: string
  /** The absolute time range and the parameters of the request. */
  span: TimeSpan
  params: QueryParams
  /** Whether it has been loaded again in the background, or that has failed. */
  isRefreshed: boolean
}

/**
 * Requests `path` for the current search, with `extraParams`. Reloads if the search or one of `inputs` changes, and in the
 * background after `refreshMs`, unless that is 0.
 */
export function useReport<T>(
  path: string,
  extraParams: (span: TimeSpan, isRefresh: boolean) => QueryParams,
  inputs: string[],
  refreshMs = (_report: T, _isRefreshed: boolean) => 0,
): Loaded<T> {
  const { range } = view.value
  const subject = JSON.stringify([query.value, range, inputs, refreshCount.value, tenant.value])
  const refreshes = useSignal(0)
  const latest = useRef<Loaded<T> & { subject: string }>(null)
  const { value, error, isLoading } = useLoad(
    async (abort) => {
      const span = resolveRange(range)
      const isRefreshed = latest.current?.subject === subject
      const params = extraParams(span, isRefreshed)
      return {
        report: await get<T>(path, abort, { query: query.value, ...span, ...params }),
        span,
        params,
        subject,
        isRefreshed,
      }
    },
    [subject, refreshes.value],
  )

  latest.current = value ?? latest.current
  const shown = latest.current?.subject === subject ? latest.current : undefined
  const isRefreshed = !!(shown?.isRefreshed || error)
  const delayMs = shown?.report && !isLoading ? refreshMs(shown.report, isRefreshed) : 0
  useEffect(() => {
    const timer = delayMs && window.setInterval(() => document.hidden || refreshes.value++, delayMs)
    return () => clearInterval(timer)
  }, [delayMs])
  return { span: resolveRange(range), params: {}, ...shown, error, isRefreshed }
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

export const OrderChoice = ({ names, order }: { names: string[]; order: Signal<string> }) => (
  <div class="choices" role="group" aria-label="Order">
    {names.map((name) => (
      <button key={name} aria-pressed={order.value === name} onClick={() => (order.value = name)}>
        {name}
      </button>
    ))}
  </div>
)

export function formatShare(part: number, total: number): string {
  const percent = total ? (100 * part) / total : 0
  return part && percent < 0.1 ? '<0.1%' : `${percent.toFixed(part && percent < 10 ? 1 : 0)}%`
}

/** A pattern with its placeholders set off. Warnings and errors are also marked in words, not only by color. */
export function PatternText({
  pattern,
  level,
  onSlot,
}: {
  pattern: string
  level: Level
  onSlot?: (slot: number) => void
}) {
  return (
    <>
      {['critical', 'error', 'warn'].includes(level) && <b class="level">{level}</b>}
      {splitPattern(pattern).map(({ text, slot }) => {
        if (slot === undefined) return text
        if (!onSlot) return <i>{text}</i>
        const onClick = (event: Event) => {
          event.stopPropagation()
          onSlot(slot)
        }
        return (
          <button class="slot" title="Count its values" onClick={onClick}>
            {text}
          </button>
        )
      })}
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
