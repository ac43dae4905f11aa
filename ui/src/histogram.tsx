/** Log volume histogram, grouped by level or by a field. Clicking or dragging zooms in; the legend filters. */

import { useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useEffect, useRef } from 'preact/hooks'
import { isAbort, queryRange } from './api'
import { LEVELS, type Level, filterBy, parseLevel, toggleLevel } from './logql'
import { following, navigate, query, refreshCount, utc, view } from './state'
import { SECOND, type TimeSpan, axisTicks, dateTimeParts, formatTick, isLive, niceStep, resolveRange } from './time'

interface Bar {
  /** Unix time in seconds. */
  start: number
  /** Line count per level or field value. */
  counts: Record<string, number>
}

interface HistogramData {
  step: number
  bars: Bar[]
  loading: boolean
  error: string
}

/** Long ranges are split into up to 8 queries, newest first, so that recent bars appear early. */
const SPLIT_INTERVAL_SECONDS = 6 * 3600
const REFRESH_INTERVAL_MS = 10_000
/** Number of field values that get their own color. The rest are merged into `OTHERS`. */
const MAX_GROUPS = 8
const OTHERS = 'others'
/** Group of the lines that do not have the field. */
const NONE = 'none'

/**
 * Formats an integer with spaces as thousands separators. Avoids `toLocaleString`, whose first call takes longer
 * than rendering a page of lines.
 */
export const formatCount = (count: number) => String(count).replace(/\B(?=(\d{3})+$)/g, ' ')

function emptyBars(span: TimeSpan, step: number): Bar[] {
  const first = Math.floor(Number(span.start / SECOND) / step) * step
  const last = Math.ceil(Number(span.end / SECOND) / step) * step
  return Array.from({ length: Math.max(1, (last - first) / step) }, (_, i) => ({
    start: first + i * step,
    counts: {},
  }))
}

/** Selects the groups to display and their color classes, and merges all other groups into `OTHERS`. */
function limitGroups(bars: Bar[], field: string) {
  if (!field) return { bars, groups: [...LEVELS] as string[], colorClass: (group: string) => `level-${group}` }
  const totals = new Map<string, number>()
  for (const { counts } of bars)
    for (const [group, count] of Object.entries(counts)) totals.set(group, (totals.get(group) ?? 0) + count)
  const ranked = [...totals]
    .sort((a, b) => Number(a[0] === NONE) - Number(b[0] === NONE) || b[1] - a[1])
    .map(([group]) => group)
  const groups = ranked.slice(0, MAX_GROUPS)
  const colorClass = (group: string) =>
    group === OTHERS || group === NONE ? 'level-unknown' : `series-${groups.indexOf(group)}`
  if (ranked.length <= MAX_GROUPS) return { bars, groups, colorClass }
  const merged = bars.map(({ start, counts }) => {
    const mergedCounts: Record<string, number> = {}
    for (const [group, count] of Object.entries(counts)) {
      const name = groups.includes(group) ? group : OTHERS
      mergedCounts[name] = (mergedCounts[name] ?? 0) + count
    }
    return { start, counts: mergedCounts }
  })
  return { bars: merged, groups: [...groups, OTHERS], colorClass }
}

/** `children` are appended to the legend. */
export function Histogram({ children }: { children: ComponentChildren }) {
  const data = useSignal<HistogramData>({ step: 60, bars: [], loading: true, error: '' })
  const hoverIndex = useSignal(-1)
  const drag = useSignal<[number, number] | undefined>(undefined)
  const plot = useRef<HTMLDivElement>(null)
  const text = query.value
  const { range, by } = view.value
  const [field, parser] = by.split('.')

  useEffect(() => {
    const abort = new AbortController()
    const load = async (isInitial: boolean) => {
      const span = resolveRange(range)
      const width = plot.current?.clientWidth ?? 800
      const step = niceStep(span, Math.max(20, Math.min(120, width / 9)))
      const bars = emptyBars(span, step)
      const indexByStart = new Map(bars.map((bar, i) => [bar.start, i]))
      if (isInitial) data.value = { step, bars, loading: true, error: '' }
      const parserStage = parser && !text.includes(`| ${parser}`) ? ` | ${parser}` : ''
      const countQuery = `sum by (${field || 'detected_level'}) (count_over_time(${text}${parserStage} | drop __error__, __error_details__ [${step}s]))`
      const splitCount = Math.max(1, Math.min(8, Math.ceil((bars.length * step) / SPLIT_INTERVAL_SECONDS)))
      const barsPerSplit = Math.ceil(bars.length / splitCount)
      try {
        for (let end = bars.length; end > 0; end -= barsPerSplit) {
          const split = bars.slice(Math.max(0, end - barsPerSplit), end)
          // The sample at time t counts the interval (t - step, t].
          const from = BigInt(split[0].start + step) * SECOND
          const to = BigInt(split[split.length - 1].start + step) * SECOND
          for (const { metric, values } of await queryRange(countQuery, from, to, step, abort.signal)) {
            const group = field ? metric[field] || NONE : parseLevel(metric.detected_level)
            for (const [time, count] of values) {
              const bar = bars[indexByStart.get(time - step) ?? -1]
              if (bar) bar.counts = { ...bar.counts, [group]: (bar.counts[group] ?? 0) + count }
            }
          }
          if (isInitial || end <= barsPerSplit)
            data.value = { step, bars: [...bars], loading: end > barsPerSplit, error: '' }
        }
      } catch (error) {
        if (!isAbort(error)) data.value = { ...data.value, loading: false, error: String((error as Error).message) }
      }
    }
    void load(true)
    const timer = setInterval(() => {
      if (isLive(range) && following.value && !document.hidden) void load(false)
    }, REFRESH_INTERVAL_MS)
    return () => {
      abort.abort()
      clearInterval(timer)
    }
  }, [text, by, range.from, range.to, refreshCount.value])

  const { step, loading, error } = data.value
  const { bars, groups, colorClass } = limitGroups(data.value.bars, field)
  const sum = (bar: Bar) => Object.values(bar.counts).reduce((acc, count) => acc + count, 0)
  const maxCount = Math.max(1, ...bars.map(sum))
  const totals = groups.map(
    (group) => [group, bars.reduce((acc, bar) => acc + (bar.counts[group] ?? 0), 0)] as const,
  )
  const total = totals.reduce((acc, [, count]) => acc + count, 0)

  const barAt = (event: PointerEvent) => {
    const rect = plot.current!.getBoundingClientRect()
    return Math.max(
      0,
      Math.min(bars.length - 1, Math.floor(((event.clientX - rect.left) / rect.width) * bars.length)),
    )
  }
  const zoomTo = (first: number, last: number) => {
    const from = BigInt(bars[first].start) * SECOND
    const to = BigInt(bars[last].start + step) * SECOND
    navigate({ range: { from: String(from), to: String(to) } })
  }
  const filterByGroup = (group: string) => {
    if (!field) navigate({ query: toggleLevel(text, group as Level) })
    else if (group !== OTHERS)
      navigate({
        query: filterBy(text, { name: field, value: group === NONE ? '' : group, isLabel: false, parser }),
      })
  }
  const selected = drag.value && [Math.min(...drag.value), Math.max(...drag.value)]
  const hovered = bars[hoverIndex.value]
  const percent = (barCount: number) => `${(barCount / bars.length) * 100}%`

  return (
    <section class="histogram" aria-label="Log volume">
      <div
        class={`plot${loading ? ' loading' : ''}`}
        ref={plot}
        role="img"
        aria-label={`${formatCount(total)} lines, ${totals
          .filter(([, count]) => count)
          .map(([level, count]) => `${count} ${level}`)
          .join(', ')}`}
        onPointerDown={(event) => {
          if (event.button || !bars.length) return
          plot.current!.setPointerCapture(event.pointerId)
          drag.value = [barAt(event), barAt(event)]
        }}
        onPointerMove={(event) => {
          hoverIndex.value = barAt(event)
          if (drag.value) drag.value = [drag.value[0], barAt(event)]
        }}
        onPointerUp={() => {
          const selection = selected
          drag.value = undefined
          if (selection) zoomTo(selection[0], selection[1])
        }}
        onPointerCancel={() => (drag.value = undefined)}
        onPointerLeave={() => (hoverIndex.value = -1)}
      >
        {bars.map((bar) => (
          <div class="bar" key={bar.start}>
            {groups.map((group) =>
              bar.counts[group] ? (
                <i
                  key={group}
                  class={colorClass(group)}
                  style={{ height: `${(bar.counts[group] / maxCount) * 100}%` }}
                />
              ) : null,
            )}
          </div>
        ))}
        {selected && (
          <div
            class="selected"
            style={{ left: percent(selected[0]), width: percent(selected[1] - selected[0] + 1) }}
          />
        )}
        {hovered && !selected && (
          <div
            class={`tooltip${hoverIndex.value > bars.length / 2 ? ' left' : ''}`}
            style={{ left: percent(hoverIndex.value + 0.5) }}
          >
            <b>{dateTimeParts(BigInt(hovered.start) * SECOND, utc.value).time.slice(0, 8)}</b>
            {groups.map((group) =>
              hovered.counts[group] ? (
                <span key={group}>
                  <i class={`dot ${colorClass(group)}`} />
                  {group} {formatCount(hovered.counts[group])}
                </span>
              ) : null,
            )}
            {!sum(hovered) && <span>no lines</span>}
          </div>
        )}
        {error && !total && !/parse error/.test(error) && (
          <p class="muted">Failed to load the histogram: {error}</p>
        )}
      </div>
      <Axis bars={bars} step={step} />
      <div class="legend">
        <span class="total">
          {loading && !total ? 'Counting…' : `${formatCount(total)} line${total === 1 ? '' : 's'}`}
        </span>
        {totals
          .filter(([, count]) => count)
          .map(([group, count]) => (
            <button key={group} onClick={() => filterByGroup(group)} title={`Show only ${group}`}>
              <i class={`dot ${colorClass(group)}`} />
              {group} <b>{formatCount(count)}</b>
            </button>
          ))}
        {field && (
          <button class="plain" onClick={() => navigate({ by: '' })}>
            Group by level
          </button>
        )}
        {children}
      </div>
    </section>
  )
}

/** Time axis with labels at round times. */
function Axis({ bars, step }: { bars: Bar[]; step: number }) {
  if (!bars.length) return <div class="axis" />
  const start = bars[0].start
  const seconds = bars.length * step
  return (
    <div class="axis" aria-hidden="true">
      {axisTicks(
        start,
        start + seconds * (innerWidth < 600 ? 0.91 : 0.97),
        innerWidth < 600 ? 4 : 8,
        utc.value,
      ).map((time) => (
        <span key={time} style={{ left: `${((time - start) / seconds) * 100}%` }}>
          {formatTick(time, seconds, utc.value)}
        </span>
      ))}
    </div>
  )
}
