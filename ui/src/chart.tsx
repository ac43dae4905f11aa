/** The answer of a metric query as a chart with a legend that selects, and as a table. */

import { useSignal } from '@preact/signals'
import { useEffect, useRef } from 'preact/hooks'
import * as api from './api'
import { linesOf } from './logql'
import { following, query, runs, show, utc, view } from './state'
import { SECOND, type Span, axisText, clock, isLive, niceStep, resolve, roundTimes } from './time'

const SHOWN_MAX = 40
const COLOURS = 12
const HEIGHT = 260
const REFRESH_EVERY = 10_000

const nameOf = (metric: api.Labels) =>
  Object.entries(metric)
    .map(([name, value]) => `${name}=${value}`)
    .join(' ') || 'value'

export function readable(value: number): string {
  if (!Number.isFinite(value)) return String(value)
  const size = Math.abs(value)
  for (const [unit, name] of [
    [1e12, 'T'],
    [1e9, 'G'],
    [1e6, 'M'],
    [1e4, 'k'],
  ] as const) {
    if (size >= unit) return `${Number((value / (name === 'k' ? 1e3 : unit)).toPrecision(3))} ${name}`
  }
  return String(Number(value.toPrecision(4)))
}

/** Returns the next number that reads well, and whose half does, such as 0.2, 5 or 40. */
function roundUp(value: number): number {
  const unit = 10 ** Math.floor(Math.log10(value))
  return [1, 2, 3, 4, 5, 6, 8, 10].map((part) => part * unit).find((round) => round >= value * 0.999) ?? value
}

export function Chart({ failed }: { failed: (message: string) => void }) {
  const found = useSignal<{ series: api.Series[]; span: Span; step: number } | undefined>(undefined)
  const only = useSignal('')
  const pointed = useSignal<number | undefined>(undefined)
  /** Where a drag began, in seconds since 1970. */
  const dragged = useSignal<number | undefined>(undefined)
  const plot = useRef<SVGSVGElement>(null)
  const text = query.value
  const { from, to } = view.value.range

  useEffect(() => {
    const abort = new AbortController()
    const load = () => {
      const span = resolve({ from, to })
      const step = niceStep(span, 240)
      api
        .series(text, span.start, span.end, step, abort.signal)
        .then((series) => (found.value = { series, span, step }))
        .catch((error) => {
          // Numbers that are there stay while the server is away.
          if (api.isAbort(error) || found.value) return
          failed(error.message)
          found.value = { series: [], span, step }
        })
    }
    found.value = undefined
    only.value = ''
    failed('')
    load()
    const timer = setInterval(() => {
      if (isLive({ from, to }) && following.value && !document.hidden) load()
    }, REFRESH_EVERY)
    return () => {
      abort.abort()
      clearInterval(timer)
    }
  }, [text, from, to, runs.value])

  if (!found.value) return <p class="empty quiet">Loading…</p>
  const { span, step } = found.value
  const all = found.value.series
    .map((one, i) => {
      const numbers = one.values.map(([, value]) => value).filter(Number.isFinite)
      const sum = numbers.reduce((all, value) => all + value, 0)
      return {
        ...one,
        name: nameOf(one.metric),
        colour: i % COLOURS,
        last: one.values.at(-1)?.[1] ?? 0,
        highest: Math.max(0, ...numbers),
        lowest: Math.min(0, ...numbers),
        mean: sum / (numbers.length || 1),
      }
    })
    .sort((a, b) => b.mean - a.mean)
  if (!all.length) return <p class="empty">No numbers in this range.</p>
  const drawn = all.filter(({ name }) => !only.value || name === only.value).slice(0, SHOWN_MAX)
  const highest = roundUp(Math.max(1e-9, ...drawn.map((one) => one.highest)))
  const lowest = Math.min(...drawn.map((one) => one.lowest))
  const [start, end] = [Number(span.start / SECOND), Number(span.end / SECOND)]
  const x = (at: number) => ((at - start) / (end - start)) * 1000
  const y = (value: number) => HEIGHT - ((value - lowest) / (highest - lowest || 1)) * (HEIGHT - 8)
  const path = (values: [number, number][]) =>
    values
      .map(
        ([at, value], i) =>
          `${i && at - values[i - 1][0] <= step * 1.5 ? 'L' : 'M'}${x(at).toFixed(1)} ${y(value).toFixed(1)}`,
      )
      .join('')
  const timeAt = (event: PointerEvent) => {
    const box = plot.current!.getBoundingClientRect()
    const part = Math.max(0, Math.min(1, (event.clientX - box.left) / box.width))
    return start + part * (end - start)
  }
  const nanoseconds = (at: number) => String(BigInt(Math.round(at)) * SECOND)
  const when = pointed.value
  const valueAt = (one: api.Series) =>
    one.values.find(([at]) => when !== undefined && Math.abs(at - when) <= step / 2)?.[1]

  return (
    <div class="chart">
      <div class="drawing">
        <div class="scale" aria-hidden="true">
          {[1, 0.5, 0].map((part) => (
            <span key={part}>{readable(lowest + (highest - lowest) * part)}</span>
          ))}
        </div>
        <svg
          ref={plot}
          viewBox={`0 0 1000 ${HEIGHT}`}
          preserveAspectRatio="none"
          role="img"
          aria-label={`${all.length} series`}
          onPointerDown={(event) => {
            if (event.button) return
            plot.current!.setPointerCapture(event.pointerId)
            dragged.value = pointed.value = timeAt(event)
          }}
          onPointerMove={(event) => (pointed.value = timeAt(event))}
          onPointerUp={(event) => {
            const [from, to] = [dragged.value ?? 0, timeAt(event)].sort((a, b) => a - b)
            dragged.value = undefined
            if (to - from >= step) show({ range: { from: nanoseconds(from), to: nanoseconds(to) } })
          }}
          onPointerCancel={() => (dragged.value = undefined)}
          onPointerLeave={() => (pointed.value = undefined)}
        >
          {[0, 0.5, 1].map((part) => (
            <line
              key={part}
              class="grid"
              x1="0"
              x2="1000"
              y1={8 + part * (HEIGHT - 8.5)}
              y2={8 + part * (HEIGHT - 8.5)}
            />
          ))}
          {drawn.map((one) => (
            <path
              key={one.name}
              class={`series-${one.colour}`}
              d={path(one.values)}
              fill="none"
              vector-effect="non-scaling-stroke"
            />
          ))}
          {dragged.value !== undefined && when !== undefined && (
            <rect
              class="chosen"
              x={x(Math.min(dragged.value, when))}
              width={Math.abs(x(when) - x(dragged.value))}
              y="0"
              height={HEIGHT}
            />
          )}
          {when !== undefined && <line class="pointer" x1={x(when)} x2={x(when)} y1="0" y2={HEIGHT} />}
        </svg>
        <div class="axis" aria-hidden="true">
          {roundTimes(start, end - (end - start) * 0.03, innerWidth < 600 ? 4 : 8, utc.value).map((at) => (
            <span key={at} style={{ left: `${x(at) / 10}%` }}>
              {axisText(at, end - start, utc.value)}
            </span>
          ))}
        </div>
      </div>
      <table>
        <thead>
          <tr>
            <th>
              {when === undefined
                ? `${all.length} series`
                : clock(BigInt(Math.round(when)) * SECOND, utc.value).time.slice(0, 8)}
            </th>
            <th class="number">{when === undefined ? 'Last' : 'Then'}</th>
            <th class="number">Mean</th>
            <th class="number">Highest</th>
          </tr>
        </thead>
        <tbody>
          {all.slice(0, 200).map((one) => (
            <tr key={one.name} class={only.value && only.value !== one.name ? 'off' : ''}>
              <td>
                <button class="link" onClick={() => (only.value = only.value === one.name ? '' : one.name)}>
                  <i class={`dot series-${one.colour}`} />
                  {one.name}
                </button>
              </td>
              <td class="number">
                {readable((when === undefined ? one.last : valueAt(one)) ?? NaN).replace('NaN', '–')}
              </td>
              <td class="number">{readable(one.mean)}</td>
              <td class="number">{readable(one.highest)}</td>
            </tr>
          ))}
        </tbody>
      </table>
      <p>
        <button class="plain" onClick={() => show({ query: linesOf(text) })}>
          Show the lines behind these numbers
        </button>
      </p>
    </div>
  )
}
