/** What lines have in common, with counts, and what is new since the day before. */

import { useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import * as api from './api'
import { grouped } from './histogram'
import { Icon } from './icons'
import { addPattern, levelOf, quote, selectorOf } from './logql'
import { query, runs, show, view } from './state'
import { SECOND, type Span, resolve } from './time'

interface Found {
  pattern: string
  level: string
  count: number
  samples: [number, number][]
  isNew: boolean
}

const SHOWN_MAX = 200
/** So many patterns are looked for in the day before, some at a time. */
const CHECKED_MAX = 60
const AT_A_TIME = 4
const DAY = 86400n * SECOND

/** Errors stand first, however few they are. */
const isBad = (level: string) => ['error', 'critical'].includes(levelOf(level))

/**
 * Hands each pattern to `found` that no line of the day before the range has. Patterns are kept for some hours only, so the stored
 * lines are asked.
 */
async function findNew(
  selector: string,
  { start }: Span,
  patterns: string[],
  found: (pattern: string) => void,
  abort: AbortSignal,
) {
  const before = { start: start - DAY, end: start, limit: 1, direction: 'backward' as const, cursor: '' }
  const isThere = async (stage: string) =>
    (await api.entries({ ...before, query: `${selector} ${stage}` }, abort)).entries.length > 0
  // Where nothing is known of the day before, everything would be new.
  if (!(await isThere(''))) return
  const waiting = patterns.slice(0, CHECKED_MAX)
  const check = async () => {
    for (let next = waiting.shift(); next !== undefined; next = waiting.shift()) {
      if (!(await isThere(`|> ${quote(next)}`))) found(next)
    }
  }
  await Promise.all(Array.from({ length: AT_A_TIME }, check))
}

export function Patterns() {
  const found = useSignal<Found[] | undefined>(undefined)
  const error = useSignal('')
  const onlyNew = useSignal(false)
  const text = query.value
  const range = view.value.range

  useEffect(() => {
    const abort = new AbortController()
    const { start, end } = resolve(range)
    const selector = selectorOf(text)
    found.value = undefined
    error.value = ''
    const load = async () => {
      const now = await api.patterns(selector, start, end, abort.signal)
      const shown = now
        .map(({ pattern, level, samples }): Found => ({
          pattern,
          level: level ?? '',
          samples,
          count: samples.reduce((sum, [, count]) => sum + count, 0),
          isNew: false,
        }))
        .sort((a, b) => Number(isBad(b.level)) - Number(isBad(a.level)) || b.count - a.count)
      found.value = shown
      const mark = (pattern: string) => {
        found.value = found.value?.map((one) => (one.pattern === pattern ? { ...one, isNew: true } : one))
      }
      const patterns = [...new Set(shown.map(({ pattern }) => pattern))]
      await findNew(selector, { start, end }, patterns, mark, abort.signal)
    }
    load().catch((reason) => {
      if (!api.isAbort(reason)) error.value = reason.message
    })
    return () => abort.abort()
  }, [selectorOf(text), range.from, range.to, runs.value])

  if (error.value) return <p class="empty">{error.value}</p>
  if (!found.value) return <p class="empty quiet">Loading…</p>
  if (!found.value.length)
    return (
      <p class="empty">No patterns in this range. They are made of the lines that come in while the server runs.</p>
    )
  const news = found.value.filter(({ isNew }) => isNew).length
  const shown = found.value.filter(({ isNew }) => isNew || !onlyNew.value)
  return (
    <div class="patterns">
      {news > 0 && (
        <label class="only-new">
          <input type="checkbox" checked={onlyNew.value} onChange={() => (onlyNew.value = !onlyNew.value)} />
          Only the {news} that the day before did not have
        </label>
      )}
      <ul>
        {shown.slice(0, SHOWN_MAX).map(({ pattern, level, count, samples, isNew }) => (
          <li key={pattern + level} class={`is-${levelOf(level)}`}>
            <span class="count" title={`${count} lines`}>
              {grouped(count)}
            </span>
            <Trend samples={samples} range={resolve(range)} />
            <button
              class="pattern"
              title="Only these lines"
              onClick={() => show({ query: addPattern(text, pattern, false), tab: 'lines' })}
            >
              {isNew && <b class="new">new</b>}
              {pattern.split('<_>').flatMap((part, i) => (i ? [<i>…</i>, part] : [part]))}
            </button>
            <span class="tools">
              <button
                title="All but these lines"
                aria-label="All but these lines"
                onClick={() => show({ query: addPattern(text, pattern, true), tab: 'lines' })}
              >
                <Icon name="without" />
              </button>
            </span>
          </li>
        ))}
      </ul>
    </div>
  )
}

const PARTS = 24

/** A small curve of counts over the range. */
export function Trend({ samples, range }: { samples: [number, number][]; range: { start: bigint; end: bigint } }) {
  const [start, end] = [Number(range.start / SECOND), Number(range.end / SECOND)]
  const parts = new Array<number>(PARTS).fill(0)
  for (const [at, count] of samples) {
    parts[Math.max(0, Math.min(PARTS - 1, Math.floor(((at - start) / (end - start)) * PARTS)))] += count
  }
  const highest = Math.max(1, ...parts)
  const bars = parts
    .map((count, i) => (count ? `M${i * 4 + 1.5} 18v-${Math.max(1.5, (count / highest) * 16)}` : ''))
    .join('')
  return (
    <svg class="trend" viewBox={`0 0 ${PARTS * 4} 18`} preserveAspectRatio="none" aria-hidden="true">
      <path d={bars} stroke="currentColor" stroke-width="3" />
    </svg>
  )
}
