/** Charts a numeric field of several runs against step or time. See "Curves" in docs/api.md. */

import { useMemo } from 'preact/hooks'
import { get, rfc3339ToNanos } from './api'
import { Chart, type HorizontalAxis, type Point, type Series } from './chart'
import { useLoad } from './load'
import { Failure, Warnings } from './report'
import { formatValue, linearAxis, widen } from './scale'
import { following, navigate, smoothing, view } from './state'
import { type TimeRange, isLive, resolveRange } from './time'

/** The server's limit on the number of `query` parameters. */
const MAX_RUNS = 20
const REFRESH_INTERVAL_MS = 30_000
/** The built-in values of the parameter `x`. */
const AXES = new Map([
  ['step', 'step'],
  ['epoch', 'epoch'],
  ['time', 'elapsed time'],
  ['index', 'value number'],
])
const TIME_UNITS = [
  [86400, 'd'],
  [3600, 'h'],
  [60, 'min'],
  [1, 's'],
] as const

export interface Run {
  name: string
  /** A log query for the lines of the run. */
  query: string
}

export interface Report {
  field: string
  x: string
  fields: string[]
  series: {
    field: string
    /** A number, `NaN`, `+Inf` or `-Inf`. */
    last: number | string | null
    points: { x: number; y: number | string; min?: number; max?: number; count: number; timestamp: string }[]
  }[]
  warnings: string[]
}

const toNumber = (value: number | string) => Number(String(value).replace('Inf', 'Infinity'))

function toSeries(report: Report, runs: Run[]): Series[] {
  return report.series.map(({ field, last, points }, i) => ({
    name: runs[i].name,
    note: !points.length ? `has no ${report.field}` : field === report.field ? '' : field,
    last: last === null ? undefined : toNumber(last),
    points: points.map(({ y, timestamp, ...rest }) => ({ ...rest, y: toNumber(y), at: rfc3339ToNanos(timestamp) })),
  }))
}

/** Returns the exponential moving average, corrected for its start. The band keeps the original values. */
function smooth(points: Point[], weight: number): Point[] {
  let sum = 0
  let total = 0
  return points.map((point) => {
    if (!Number.isFinite(point.y)) return point
    sum = sum * weight + point.y
    total = total * weight + 1
    const y = sum / total
    return {
      ...point,
      y,
      unsmoothed: point.y,
      min: Math.min(y, point.min ?? point.y),
      max: Math.max(y, point.max ?? point.y),
    }
  })
}

/** Formats seconds as `4.5 s`, `3 min 20 s` or `26 h 5 min`. */
function formatElapsed(seconds: number): string {
  const minutes = Math.floor(seconds / 60)
  if (minutes < 1) return `${formatValue(seconds)} s`
  if (minutes < 60) return `${minutes} min ${Math.floor(seconds % 60)} s`
  return `${Math.floor(minutes / 60)} h ${minutes % 60} min`
}

function horizontalAxis(x: string, series: Series[]): HorizontalAxis {
  const ends = series.flatMap(({ points }) => (points.length ? [points[0].x, points.at(-1)!.x] : []))
  const [min, max] = widen(Math.min(...ends), Math.max(...ends))
  const [unit, suffix] = x === 'time' ? (TIME_UNITS.find(([unit]) => max >= 3 * unit) ?? [1, 's']) : [1, '']
  const isCount = (x === 'step' || x === 'index') && max - min >= 1
  const { position, ticks } = linearAxis(min / unit, max / unit, innerWidth < 600 ? 4 : 10, isCount ? 1 : 0)
  return {
    position: (value) => position(value / unit),
    value: (position) => min * (1 - position) + max * position,
    ticks: ticks.map(([value, label]) => [value * unit, `${label} ${suffix}`]),
    describe: (value) =>
      x === 'time'
        ? formatElapsed(value)
        : `${AXES.get(x) ?? x} ${isCount ? Math.round(value) : formatValue(value, 6)}`,
  }
}

export function Curves({ runs, range }: { runs: Run[]; range: TimeRange }) {
  const { field, x } = view.value
  const charted = runs.slice(0, MAX_RUNS)
  const { value, error, isStale, isLoading } = useLoad(
    async (abort) => {
      const path = `api/v1/curves?${new URLSearchParams(charted.map(({ query }) => ['query', query]))}`
      const report = await get<Report>(path, abort, { ...resolveRange(range), field, x })
      return { report, runs: charted, series: toSeries(report, charted) }
    },
    [charted, range, field, x],
    { refreshMs: isLive(range) && following.value ? REFRESH_INTERVAL_MS : 0 },
  )

  return (
    <section class="chart curves" aria-label="Curves" aria-busy={isLoading}>
      <Failure name="Curves" error={error} isStale={isStale} />
      {value ? <CurveChart {...value} range={range} /> : isLoading && <p class="muted">Loading…</p>}
      {runs.length > MAX_RUNS && <p class="muted">Only the first {MAX_RUNS} runs are charted.</p>}
    </section>
  )
}

function CurveChart({
  report,
  runs,
  series,
  range,
}: {
  report: Report
  runs: Run[]
  series: Series[]
  range: TimeRange
}) {
  const weight = Number(smoothing.value)
  const smoothed = useMemo(
    () => (weight ? series.map((one) => ({ ...one, points: smooth(one.points, weight) })) : series),
    [series, weight],
  )
  const nameRun = (warning: string) =>
    warning.replace(/^query (\d+)/, (_, number) => `run ${runs[number - 1].name}`)
  const warnings = <Warnings warnings={report.warnings.map(nameRun)} />
  if (!report.fields.length && !series.some(({ points }) => points.length))
    return (
      <>
        <p class="muted">No numeric fields to chart, such as loss=0.41, in this time range.</p>
        {warnings}
      </>
    )
  const axisName = (name: string) => AXES.get(name) ?? name
  const options = (names: string[], label = (name: string) => name) =>
    [...new Set(names)].map((name) => (
      <option key={name} value={name}>
        {label(name)}
      </option>
    ))
  const showLine = (index: number, { at }: Point) =>
    navigate({ query: runs[index].query, tab: 'lines', range, at, order: 'oldest' })
  const hasBand = series.some(({ points }) => points.some(({ min, max }) => min !== max))
  return (
    <Chart
      label={`${report.field} against ${axisName(report.x)} for ${runs.map(({ name }) => name).join(', ')}`}
      series={smoothed}
      axis={horizontalAxis(report.x, series)}
      onPick={showLine}
      controls={
        <>
          <label>
            Chart
            <select
              aria-label="Chart field"
              value={report.field}
              onChange={(event) => navigate({ field: event.currentTarget.value })}
            >
              {options([...report.fields, report.field])}
            </select>
          </label>
          <label>
            against
            <select
              aria-label="Chart against"
              value={report.x}
              onChange={(event) => navigate({ x: event.currentTarget.value })}
            >
              {options([...AXES.keys(), ...report.fields, report.x], axisName)}
            </select>
          </label>
          <label>
            Smoothing
            <input
              type="range"
              min="0"
              max="0.99"
              step="0.01"
              value={smoothing.value}
              onInput={(event) => (smoothing.value = event.currentTarget.value)}
            />
          </label>
        </>
      }
    >
      {warnings}
      <p class="muted">
        Click a point to show its line.
        {hasBand &&
          ' Where a point stands for several lines, the curve is their mean and the band spans their values.'}
      </p>
    </Chart>
  )
}
