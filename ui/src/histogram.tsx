/** Lines over time by level, or by a field. A bar or a drag chooses a range, a level shows only its lines. */

import { useSignal } from '@preact/signals'
import { useEffect, useRef } from 'preact/hooks'
import { isAbort, series } from './api'
import { LEVELS, type Level, filterBy, levelOf, toggleLevel } from './logql'
import { following, query, runs, show, utc, view } from './state'
import { SECOND, type Span, axisText, clock, isLive, niceStep, resolve, roundTimes } from './time'

interface Bar {
  /** Seconds since 1970. */
  start: number
  /** Lines of each level, or of each value of a field. */
  counts: Record<string, number>
}

interface Bars {
  step: number
  bars: Bar[]
  loading: boolean
  error: string
}

/** Long ranges are asked for in parts, so that the newest bars are there soon. */
const PART_SECONDS = 6 * 3600
const REFRESH_EVERY = 10_000
/** Values of a field with a colour of their own; the others are one. */
const VALUES_MAX = 8
const OTHERS = 'others'
/** Stands for lines without the field. */
const NONE = 'none'

/** Writes a whole number with a space between thousands. `toLocaleString` would take longer than a page of lines when it is first used. */
export const grouped = (count: number) => String(count).replace(/\B(?=(\d{3})+$)/g, ' ')

function emptyBars(span: Span, step: number): Bar[] {
  const first = Math.floor(Number(span.start / SECOND) / step) * step
  const last = Math.ceil(Number(span.end / SECOND) / step) * step
  return Array.from({ length: Math.max(1, (last - first) / step) }, (_, i) => ({
    start: first + i * step,
    counts: {},
  }))
}

/** Returns the groups that have a colour, and bars that have only these. */
function grouping(bars: Bar[], field: string) {
  if (!field) return { bars, groups: [...LEVELS] as string[], look: (group: string) => `level-${group}` }
  const totals = new Map<string, number>()
  for (const { counts } of bars)
    for (const [group, count] of Object.entries(counts)) totals.set(group, (totals.get(group) ?? 0) + count)
  const largest = [...totals]
    .sort((a, b) => Number(a[0] === NONE) - Number(b[0] === NONE) || b[1] - a[1])
    .map(([group]) => group)
  const groups = largest.slice(0, VALUES_MAX)
  const look = (group: string) =>
    group === OTHERS || group === NONE ? 'level-unknown' : `series-${groups.indexOf(group)}`
  if (largest.length <= VALUES_MAX) return { bars, groups, look }
  const merged = bars.map(({ start, counts }) => {
    const shown: Record<string, number> = {}
    for (const [group, count] of Object.entries(counts)) {
      const name = groups.includes(group) ? group : OTHERS
      shown[name] = (shown[name] ?? 0) + count
    }
    return { start, counts: shown }
  })
  return { bars: merged, groups: [...groups, OTHERS], look }
}

export function Histogram() {
  const data = useSignal<Bars>({ step: 60, bars: [], loading: true, error: '' })
  const pointed = useSignal(-1)
  const drag = useSignal<[number, number] | undefined>(undefined)
  const plot = useRef<HTMLDivElement>(null)
  const text = query.value
  const { range, by } = view.value
  const [field, parser] = by.split('.')

  useEffect(() => {
    const abort = new AbortController()
    const load = async (isFirst: boolean) => {
      const span = resolve(range)
      const width = plot.current?.clientWidth ?? 800
      const step = niceStep(span, Math.max(20, Math.min(120, width / 9)))
      const bars = emptyBars(span, step)
      const at = new Map(bars.map((bar, i) => [bar.start, i]))
      if (isFirst) data.value = { step, bars, loading: true, error: '' }
      const parsing = parser && !text.includes(`| ${parser}`) ? ` | ${parser}` : ''
      const counting = `sum by (${field || 'detected_level'}) (count_over_time(${text}${parsing} | drop __error__, __error_details__ [${step}s]))`
      const parts = Math.max(1, Math.min(8, Math.ceil((bars.length * step) / PART_SECONDS)))
      const size = Math.ceil(bars.length / parts)
      try {
        for (let end = bars.length; end > 0; end -= size) {
          const part = bars.slice(Math.max(0, end - size), end)
          // The point at a time counts the step before it.
          const from = BigInt(part[0].start + step) * SECOND
          const to = BigInt(part[part.length - 1].start + step) * SECOND
          for (const { metric, values } of await series(counting, from, to, step, abort.signal)) {
            const group = field ? metric[field] || NONE : levelOf(metric.detected_level)
            for (const [time, count] of values) {
              const bar = bars[at.get(time - step) ?? -1]
              if (bar) bar.counts = { ...bar.counts, [group]: (bar.counts[group] ?? 0) + count }
            }
          }
          if (isFirst || end <= size) data.value = { step, bars: [...bars], loading: end > size, error: '' }
        }
      } catch (error) {
        if (!isAbort(error)) data.value = { ...data.value, loading: false, error: String((error as Error).message) }
      }
    }
    void load(true)
    const timer = setInterval(() => {
      if (isLive(range) && following.value && !document.hidden) void load(false)
    }, REFRESH_EVERY)
    return () => {
      abort.abort()
      clearInterval(timer)
    }
  }, [text, by, range.from, range.to, runs.value])

  const { step, loading, error } = data.value
  const { bars, groups, look } = grouping(data.value.bars, field)
  const sum = (bar: Bar) => Object.values(bar.counts).reduce((all, count) => all + count, 0)
  const highest = Math.max(1, ...bars.map(sum))
  const totals = groups.map(
    (group) => [group, bars.reduce((all, bar) => all + (bar.counts[group] ?? 0), 0)] as const,
  )
  const total = totals.reduce((all, [, count]) => all + count, 0)

  const barAt = (event: PointerEvent) => {
    const box = plot.current!.getBoundingClientRect()
    return Math.max(
      0,
      Math.min(bars.length - 1, Math.floor(((event.clientX - box.left) / box.width) * bars.length)),
    )
  }
  const choose = (first: number, last: number) => {
    const from = BigInt(bars[first].start) * SECOND
    const to = BigInt(bars[last].start + step) * SECOND
    show({ range: { from: String(from), to: String(to) } })
  }
  const only = (group: string) => {
    if (!field) show({ query: toggleLevel(text, group as Level) })
    else if (group !== OTHERS)
      show({ query: filterBy(text, { name: field, value: group === NONE ? '' : group, isLabel: false, parser }) })
  }
  const selected = drag.value && [Math.min(...drag.value), Math.max(...drag.value)]
  const hovered = bars[pointed.value]
  const percent = (part: number) => `${(part / bars.length) * 100}%`

  return (
    <section class="histogram" aria-label="Lines over time">
      <div
        class={`plot${loading ? ' loading' : ''}`}
        ref={plot}
        role="img"
        aria-label={`${grouped(total)} lines, ${totals
          .filter(([, count]) => count)
          .map(([level, count]) => `${count} ${level}`)
          .join(', ')}`}
        onPointerDown={(event) => {
          if (event.button || !bars.length) return
          plot.current!.setPointerCapture(event.pointerId)
          drag.value = [barAt(event), barAt(event)]
        }}
        onPointerMove={(event) => {
          pointed.value = barAt(event)
          if (drag.value) drag.value = [drag.value[0], barAt(event)]
        }}
        onPointerUp={() => {
          const chosen = selected
          drag.value = undefined
          if (chosen) choose(chosen[0], chosen[1])
        }}
        onPointerCancel={() => (drag.value = undefined)}
        onPointerLeave={() => (pointed.value = -1)}
      >
        {bars.map((bar) => (
          <div class="bar" key={bar.start}>
            {groups.map((group) =>
              bar.counts[group] ? (
                <i key={group} class={look(group)} style={{ height: `${(bar.counts[group] / highest) * 100}%` }} />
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
            class={`tip${pointed.value > bars.length / 2 ? ' left' : ''}`}
            style={{ left: percent(pointed.value + 0.5) }}
          >
            <b>{clock(BigInt(hovered.start) * SECOND, utc.value).time.slice(0, 8)}</b>
            {groups.map((group) =>
              hovered.counts[group] ? (
                <span key={group}>
                  <i class={`dot ${look(group)}`} />
                  {group} {grouped(hovered.counts[group])}
                </span>
              ) : null,
            )}
            {!sum(hovered) && <span>no lines</span>}
          </div>
        )}
        {error && !total && !/parse error/.test(error) && <p class="quiet">No counts: {error}</p>}
      </div>
      <Axis bars={bars} step={step} />
      <div class="legend">
        <span class="total">
          {loading && !total ? 'Counting…' : `${grouped(total)} line${total === 1 ? '' : 's'}`}
        </span>
        {totals
          .filter(([, count]) => count)
          .map(([group, count]) => (
            <button key={group} onClick={() => only(group)} title={`Show only ${group}`}>
              <i class={`dot ${look(group)}`} />
              {group} <b>{grouped(count)}</b>
            </button>
          ))}
        {field && (
          <button class="plain" onClick={() => show({ by: '' })}>
            Back to levels
          </button>
        )}
      </div>
    </section>
  )
}

/** Writes round times below the bars. */
function Axis({ bars, step }: { bars: Bar[]; step: number }) {
  if (!bars.length) return <div class="axis" />
  const start = bars[0].start
  const seconds = bars.length * step
  return (
    <div class="axis" aria-hidden="true">
      {roundTimes(
        start,
        start + seconds * (innerWidth < 600 ? 0.91 : 0.97),
        innerWidth < 600 ? 4 : 8,
        utc.value,
      ).map((at) => (
        <span key={at} style={{ left: `${((at - start) / seconds) * 100}%` }}>
          {axisText(at, seconds, utc.value)}
        </span>
      ))}
    </div>
  )
}
