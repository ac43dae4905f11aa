/** Displays the result of a metric query as a line chart and a legend table. Clicking a series isolates it. */

import { useSignal } from '@preact/signals'
import { useEffect, useRef } from 'preact/hooks'
import * as api from './api'
import { extractLogQuery } from './logql'
import { PlanDisclosure, PlanTables } from './plan'
import { following, navigate, query, refreshCount, utc, view } from './state'
import { SECOND, type TimeSpan, axisTicks, dateTimeParts, formatTick, isLive, niceStep, resolveRange } from './time'

const MAX_SERIES = 40
const COLOR_COUNT = 12
const HEIGHT = 260
const REFRESH_INTERVAL_MS = 10_000

const seriesName = (metric: api.Labels) =>
  Object.entries(metric)
    .map(([name, value]) => `${name}=${value}`)
    .join(' ') || 'value'

export function formatValue(value: number): string {
  if (!Number.isFinite(value)) return String(value)
  const magnitude = Math.abs(value)
  for (const [unit, suffix] of [
    [1e12, 'T'],
    [1e9, 'G'],
    [1e6, 'M'],
    [1e4, 'k'],
  ] as const) {
    if (magnitude >= unit) return `${Number((value / (suffix === 'k' ? 1e3 : unit)).toPrecision(3))} ${suffix}`
  }
  return String(Number(value.toPrecision(4)))
}

/** Rounds up to a number such as 0.2, 5 or 40, so that the top and middle axis labels are both round. */
function niceCeiling(value: number): number {
  const unit = 10 ** Math.floor(Math.log10(value))
  return (
    [1, 2, 3, 4, 5, 6, 8, 10].map((factor) => factor * unit).find((candidate) => candidate >= value * 0.999) ??
    value
  )
}

export function Chart({ onError }: { onError: (message: string) => void }) {
  const result = useSignal<{ series: api.Series[]; span: TimeSpan; step: number } | undefined>(undefined)
  /** The plan of the first load. Refreshes mostly read the results cache. */
  const plan = useSignal<api.Plan | undefined>(undefined)
  const isolated = useSignal('')
  const hoverTime = useSignal<number | undefined>(undefined)
  /** Start of the current drag, in Unix seconds. */
  const dragStart = useSignal<number | undefined>(undefined)
  const plot = useRef<SVGSVGElement>(null)
  const text = query.value
  const { from, to } = view.value.range

  useEffect(() => {
    const abort = new AbortController()
    const load = () => {
      const span = resolveRange({ from, to })
      const step = niceStep(span, 240)
      api
        .queryRange(text, span.start, span.end, step, abort.signal, (executed) => (plan.value ??= executed))
        .then((series) => (result.value = { series, span, step }))
        .catch((error) => {
          // If a refresh fails, keep the previous result.
          if (api.isAbort(error) || result.value) return
          onError(error.message)
          result.value = { series: [], span, step }
        })
    }
    result.value = plan.value = undefined
    isolated.value = ''
    onError('')
    load()
    const timer = setInterval(() => {
      if (isLive({ from, to }) && following.value && !document.hidden) load()
    }, REFRESH_INTERVAL_MS)
    return () => {
      abort.abort()
      clearInterval(timer)
    }
  }, [text, from, to, refreshCount.value])

  if (!result.value) return <p class="empty muted">Loading…</p>
  const { span, step } = result.value
  const allSeries = result.value.series
    .map((series, i) => {
      const numbers = series.values.map(([, value]) => value).filter(Number.isFinite)
      const sum = numbers.reduce((total, value) => total + value, 0)
      return {
        ...series,
        name: seriesName(series.metric),
        color: i % COLOR_COUNT,
        last: series.values.at(-1)?.[1] ?? 0,
        max: Math.max(0, ...numbers),
        min: Math.min(0, ...numbers),
        mean: sum / (numbers.length || 1),
      }
    })
    .sort((a, b) => b.mean - a.mean)
  const planDisclosure = plan.value && (
    <div class="legend">
      <PlanDisclosure>
        <PlanTables plan={plan.value} caption="Steps to evaluate the query" />
      </PlanDisclosure>
    </div>
  )
  if (!allSeries.length)
    return (
      <div class="chart">
        {planDisclosure}
        <div class="empty">No data in this time range.</div>
      </div>
    )
  const visible = allSeries.filter(({ name }) => !isolated.value || name === isolated.value).slice(0, MAX_SERIES)
  const max = niceCeiling(Math.max(1e-9, ...visible.map((series) => series.max)))
  const min = Math.min(...visible.map((series) => series.min))
  const [start, end] = [Number(span.start / SECOND), Number(span.end / SECOND)]
  const x = (time: number) => ((time - start) / (end - start)) * 1000
  const y = (value: number) => HEIGHT - ((value - min) / (max - min || 1)) * (HEIGHT - 8)
  const path = (values: [number, number][]) =>
    values
      .map(
        ([time, value], i) =>
          `${i && time - values[i - 1][0] <= step * 1.5 ? 'L' : 'M'}${x(time).toFixed(1)} ${y(value).toFixed(1)}`,
      )
      .join('')
  const timeAt = (event: PointerEvent) => {
    const rect = plot.current!.getBoundingClientRect()
    const fraction = Math.max(0, Math.min(1, (event.clientX - rect.left) / rect.width))
    return start + fraction * (end - start)
  }
  const toNanos = (time: number) => String(BigInt(Math.round(time)) * SECOND)
  const cursorTime = hoverTime.value
  const valueAt = (series: api.Series) =>
    series.values.find(([time]) => cursorTime !== undefined && Math.abs(time - cursorTime) <= step / 2)?.[1]

  return (
    <div class="chart">
      <div class="chart-plot">
        <div class="y-axis" aria-hidden="true">
          {[1, 0.5, 0].map((fraction) => (
            <span key={fraction}>{formatValue(min + (max - min) * fraction)}</span>
          ))}
        </div>
        <svg
          ref={plot}
          viewBox={`0 0 1000 ${HEIGHT}`}
          preserveAspectRatio="none"
          role="img"
          aria-label={`${allSeries.length} series`}
          onPointerDown={(event) => {
            if (event.button) return
            plot.current!.setPointerCapture(event.pointerId)
            dragStart.value = hoverTime.value = timeAt(event)
          }}
          onPointerMove={(event) => (hoverTime.value = timeAt(event))}
          onPointerUp={(event) => {
            const [from, to] = [dragStart.value ?? 0, timeAt(event)].sort((a, b) => a - b)
            dragStart.value = undefined
            if (to - from >= step) navigate({ range: { from: toNanos(from), to: toNanos(to) } })
          }}
          onPointerCancel={() => (dragStart.value = undefined)}
          onPointerLeave={() => (hoverTime.value = undefined)}
        >
          {[0, 0.5, 1].map((fraction) => (
            <line
              key={fraction}
              class="grid"
              x1="0"
              x2="1000"
              y1={8 + fraction * (HEIGHT - 8.5)}
              y2={8 + fraction * (HEIGHT - 8.5)}
            />
          ))}
          {visible.map((series) => (
            <path
              key={series.name}
              class={`series-${series.color}`}
              d={path(series.values)}
              fill="none"
              vector-effect="non-scaling-stroke"
            />
          ))}
          {dragStart.value !== undefined && cursorTime !== undefined && (
            <rect
              class="selection"
              x={x(Math.min(dragStart.value, cursorTime))}
              width={Math.abs(x(cursorTime) - x(dragStart.value))}
              y="0"
              height={HEIGHT}
            />
          )}
          {cursorTime !== undefined && (
            <line class="crosshair" x1={x(cursorTime)} x2={x(cursorTime)} y1="0" y2={HEIGHT} />
          )}
        </svg>
        <div class="axis" aria-hidden="true">
          {axisTicks(start, end - (end - start) * 0.03, innerWidth < 600 ? 4 : 8, utc.value).map((time) => (
            <span key={time} style={{ left: `${x(time) / 10}%` }}>
              {formatTick(time, end - start, utc.value)}
            </span>
          ))}
        </div>
      </div>
      {planDisclosure}
      <table>
        <thead>
          <tr>
            <th>
              {cursorTime === undefined
                ? `${allSeries.length} series`
                : dateTimeParts(BigInt(Math.round(cursorTime)) * SECOND, utc.value).time.slice(0, 8)}
            </th>
            <th class="number">{cursorTime === undefined ? 'Last' : 'Value'}</th>
            <th class="number">Mean</th>
            <th class="number">Max</th>
          </tr>
        </thead>
        <tbody>
          {allSeries.slice(0, 200).map((series) => (
            <tr key={series.name} class={isolated.value && isolated.value !== series.name ? 'dimmed' : ''}>
              <td>
                <button
                  class="link"
                  onClick={() => (isolated.value = isolated.value === series.name ? '' : series.name)}
                >
                  <i class={`dot series-${series.color}`} />
                  {series.name}
                </button>
              </td>
              <td class="number">
                {formatValue((cursorTime === undefined ? series.last : valueAt(series)) ?? NaN).replace('NaN', '–')}
              </td>
              <td class="number">{formatValue(series.mean)}</td>
              <td class="number">{formatValue(series.max)}</td>
            </tr>
          ))}
        </tbody>
      </table>
      <p>
        <button class="plain" onClick={() => navigate({ query: extractLogQuery(text) })}>
          Show matching logs
        </button>
      </p>
    </div>
  )
}
