/** Patterns tab: log patterns with their counts. Patterns absent from the previous day are marked as new. */

import { useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import * as api from './api'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { addPattern, extractSelector, parseLevel, quote } from './logql'
import { navigate, query, refreshCount, view } from './state'
import { SECOND, type TimeSpan, resolveRange } from './time'

interface PatternRow {
  pattern: string
  level: string
  count: number
  samples: [number, number][]
  isNew: boolean
}

const MAX_PATTERNS = 200
/** Only this many patterns are checked against the previous day. */
const MAX_CHECKED_PATTERNS = 60
const CHECK_CONCURRENCY = 4
const DAY = 86400n * SECOND

/** Error patterns sort first, regardless of their count. */
const isErrorLevel = (level: string) => ['error', 'critical'].includes(parseLevel(level))

/**
 * Calls `onNew` for each pattern that matches no line in the 24 hours before the range. This queries stored lines,
 * because the server retains patterns for only a few hours.
 */
async function findNewPatterns(
  selector: string,
  { start }: TimeSpan,
  patterns: string[],
  onNew: (pattern: string) => void,
  abort: AbortSignal,
) {
  const previousDay = { start: start - DAY, end: start, limit: 1, direction: 'backward' as const, cursor: '' }
  const hasMatch = async (stage: string) =>
    (await api.fetchEntries({ ...previousDay, query: `${selector} ${stage}` }, abort)).entries.length > 0
  // Without any logs from the previous day, every pattern would count as new.
  if (!(await hasMatch(''))) return
  const queue = patterns.slice(0, MAX_CHECKED_PATTERNS)
  const worker = async () => {
    for (let next = queue.shift(); next !== undefined; next = queue.shift()) {
      if (!(await hasMatch(`|> ${quote(next)}`))) onNew(next)
    }
  }
  await Promise.all(Array.from({ length: CHECK_CONCURRENCY }, worker))
}

export function Patterns() {
  const rows = useSignal<PatternRow[] | undefined>(undefined)
  const error = useSignal('')
  const onlyNew = useSignal(false)
  const text = query.value
  const range = view.value.range

  useEffect(() => {
    const abort = new AbortController()
    const { start, end } = resolveRange(range)
    const selector = extractSelector(text)
    rows.value = undefined
    error.value = ''
    const load = async () => {
      const detected = await api.patterns(selector, start, end, abort.signal)
      const visible = detected
        .map(({ pattern, level, samples }): PatternRow => ({
          pattern,
          level: level ?? '',
          samples,
          count: samples.reduce((sum, [, count]) => sum + count, 0),
          isNew: false,
        }))
        .sort((a, b) => Number(isErrorLevel(b.level)) - Number(isErrorLevel(a.level)) || b.count - a.count)
      rows.value = visible
      const markNew = (pattern: string) => {
        rows.value = rows.value?.map((row) => (row.pattern === pattern ? { ...row, isNew: true } : row))
      }
      const patterns = [...new Set(visible.map(({ pattern }) => pattern))]
      await findNewPatterns(selector, { start, end }, patterns, markNew, abort.signal)
    }
    load().catch((cause) => {
      if (!api.isAbort(cause)) error.value = cause.message
    })
    return () => abort.abort()
  }, [extractSelector(text), range.from, range.to, refreshCount.value])

  if (error.value) return <p class="empty">{error.value}</p>
  if (!rows.value) return <p class="empty muted">Loading…</p>
  if (!rows.value.length)
    return (
      <p class="empty">
        No patterns in this time range. Patterns cover only logs ingested since the server started.
      </p>
    )
  const newCount = rows.value.filter(({ isNew }) => isNew).length
  const visible = rows.value.filter(({ isNew }) => isNew || !onlyNew.value)
  return (
    <div class="patterns">
      {newCount > 0 && (
        <label class="only-new">
          <input type="checkbox" checked={onlyNew.value} onChange={() => (onlyNew.value = !onlyNew.value)} />
          Show only patterns not seen in the previous 24 hours ({newCount})
        </label>
      )}
      <ul>
        {visible.slice(0, MAX_PATTERNS).map(({ pattern, level, count, samples, isNew }) => (
          <li key={pattern + level} class={`is-${parseLevel(level)}`}>
            <span class="count" title={`${count} lines`}>
              {formatCount(count)}
            </span>
            <Sparkline samples={samples} range={resolveRange(range)} />
            <button
              class="pattern"
              title="Show matching lines"
              onClick={() => navigate({ query: addPattern(text, pattern, false), tab: 'lines' })}
            >
              {isNew && <b class="new">new</b>}
              {pattern.split('<_>').flatMap((part, i) => (i ? [<i>…</i>, part] : [part]))}
            </button>
            <span class="tools">
              <button
                title="Exclude matching lines"
                aria-label="Exclude matching lines"
                onClick={() => navigate({ query: addPattern(text, pattern, true), tab: 'lines' })}
              >
                <Icon name="exclude" />
              </button>
            </span>
          </li>
        ))}
      </ul>
    </div>
  )
}

const SPARKLINE_BUCKETS = 24

/** A small bar chart of counts over the time range. */
export function Sparkline({
  samples,
  range,
}: {
  samples: [number, number][]
  range: { start: bigint; end: bigint }
}) {
  const [start, end] = [Number(range.start / SECOND), Number(range.end / SECOND)]
  const buckets = new Array<number>(SPARKLINE_BUCKETS).fill(0)
  for (const [time, count] of samples) {
    buckets[
      Math.max(0, Math.min(SPARKLINE_BUCKETS - 1, Math.floor(((time - start) / (end - start)) * SPARKLINE_BUCKETS)))
    ] += count
  }
  const maxCount = Math.max(1, ...buckets)
  const bars = buckets
    .map((count, i) => (count ? `M${i * 4 + 1.5} 18v-${Math.max(1.5, (count / maxCount) * 16)}` : ''))
    .join('')
  return (
    <svg
      class="sparkline"
      viewBox={`0 0 ${SPARKLINE_BUCKETS * 4} 18`}
      preserveAspectRatio="none"
      aria-hidden="true"
    >
      <path d={bars} stroke="currentColor" stroke-width="3" />
    </svg>
  )
}
