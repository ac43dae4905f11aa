/** What the views share: loading a report, saying what failed or is incomplete, and displaying patterns. */

import { type Signal } from '@preact/signals'
import { type QueryParams, get } from './api'
import { pageWarnings, useLoad } from './load'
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
  isRefreshed?: boolean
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
  const { value, error, isRefreshed, isLoading } = useLoad(
    async (abort, isRefresh) => {
      const span = resolveRange(range)
      const params = extraParams(span, isRefresh)
      return { report: await get<T>(path, abort, { query: query.value, ...span, ...params }), span, params }
    },
    [query.value, range, inputs],
    { refreshMs: ({ report }, isRefreshed) => refreshMs(report, isRefreshed) },
  )
  return { span: resolveRange(range), params: {}, ...(!isLoading && value), error, isRefreshed }
}

/** Opens the Lines tab. The range is absolute, so that it has the counted lines and no newer ones. */
export const showLines = (query: string, from: bigint | string, to: bigint | string) =>
  navigate({ query, range: { from: String(from), to: String(to) }, tab: 'lines' })

interface FailureProps {
  /** The part of the page. Unset if a heading or a label names it. */
  name?: string
  error?: string
  /** Set if an earlier result is still shown. */
  isStale?: boolean
  retry?: () => void
}

/** Says that a part of the page failed to load, and why. Shows nothing without an `error`. */
export function Failure({ name, error, isStale, retry = () => refreshCount.value++ }: FailureProps) {
  if (!error) return null
  const state = isStale ? 'not up to date' : 'unknown'
  return (
    <p class="failure" role="alert">
      <b>{toSentence(name ? `${name}: ${state}` : state)}</b> {toSentence(error)}{' '}
      <button type="button" class="link" onClick={retry}>
        Try again
      </button>
    </p>
  )
}

/** Stands in for a part that has not loaded. */
export const Pending = (props: FailureProps) =>
  props.error ? <Failure {...props} /> : <p class="empty muted">Loading…</p>

export const toSentence = (text: string) => text[0].toUpperCase() + text.slice(1).replace(/\.?$/, '.')

export const Warnings = ({ warnings }: { warnings: string[] }) => (
  <>
    {warnings
      .filter((text) => !pageWarnings.value.includes(text))
      .map((text) => (
        <p class="note" key={text}>
          {toSentence(text)}
        </p>
      ))}
  </>
)

/** An empty result, whose `warnings` say why there may be something all the same. */
export const Nothing = ({ text, warnings }: { text: string; warnings: string[] }) => (
  <>
    <Warnings warnings={warnings} />
    <p class="empty">{text}</p>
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
