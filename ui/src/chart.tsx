/** A line chart with a legend table, for metric queries and training curves. Clicking a series isolates it. */

import { useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useMemo } from 'preact/hooks'
import { type Axis, formatValue, valueAxis } from './scale'
import { navigate, view } from './state'

const MAX_DRAWN_SERIES = 40
const MAX_LISTED_SERIES = 200
const COLOR_COUNT = 12
/** The size of the SVG coordinate system, which is stretched to fit. */
const WIDTH = 1000
const HEIGHT = 300
/** The horizontal distance within which the pointer is on a point. */
const HIT_DISTANCE = 6
/** The horizontal space that the label of a marker needs. */
const LABEL_DISTANCE = 80

export interface Point {
  x: number
  /** NaN and infinities are marked instead of drawn. */
  y: number
  unsmoothed?: number
  /** For a point that is the mean of several values: their number and their extremes, which are drawn as a band. */
  count?: number
  min?: number
  max?: number
  /** Timestamp of the line behind the point, in nanoseconds. */
  at?: string
}

export interface Series {
  name: string
  /** Sorted by `x`. */
  points: Point[]
  /** The newest value. Defaults to that of the last point. */
  last?: number
  /** Text after the name in the legend. */
  note?: string
}

export interface HorizontalAxis extends Axis {
  /** The inverse of `position`. */
  value: (position: number) => number
  /** Describes a value for the legend, such as `step 120`. */
  describe: (value: number) => string
  /** A curve is interrupted between points that are further apart. */
  maxGap?: number
}

interface Props {
  label: string
  series: Series[]
  axis: HorizontalAxis
  /** Shown above the chart. */
  controls?: ComponentChildren
  /** Shown between the chart and the legend. */
  children?: ComponentChildren
  /** Called after a drag across the chart. */
  onZoom?: (from: number, to: number) => void
  /** Called for a click on a point, with the index of its series. */
  onPick?: (series: number, point: Point) => void
}

const isFinitePoint = ({ y }: Point) => Number.isFinite(y)

/** Returns the point with the smallest `distance`. */
const nearest = <T,>(items: T[], distance: (item: T) => number) =>
  items.reduce<T | undefined>((best, item) => (best && distance(best) <= distance(item) ? best : item), undefined)

/** Splits `points` wherever `isBoundary` holds for two neighbors. */
function split(points: Point[], isBoundary: (before: Point, after: Point) => boolean): Point[][] {
  const parts: Point[][] = []
  points.forEach((point, i) =>
    i && !isBoundary(points[i - 1], point) ? parts.at(-1)!.push(point) : parts.push([point]),
  )
  return parts
}

function summarize(series: Series, index: number) {
  const finite = series.points.filter(isFinitePoint)
  const count = (points: Point[]) => points.reduce((sum, point) => sum + (point.count ?? 1), 0)
  const total = count(finite)
  const statistic = (start: number, step: (value: number, point: Point) => number) =>
    total ? finite.reduce(step, start) : undefined
  return {
    ...series,
    index,
    color: `series-${index % COLOR_COUNT}`,
    last: series.last ?? series.points.at(-1)?.y,
    min: statistic(Infinity, (min, point) => Math.min(min, point.min ?? point.y)),
    max: statistic(-Infinity, (max, point) => Math.max(max, point.max ?? point.y)),
    mean: statistic(0, (mean, point) => mean + (point.unsmoothed ?? point.y) * ((point.count ?? 1) / total)),
    firstNonFinite: series.points.find((point) => !isFinitePoint(point)),
    nonFiniteCount: count(series.points) - total,
  }
}

/** Computes the vertical axis, and the paths and markers of each series. */
function layOut(visible: ReturnType<typeof summarize>[], axis: HorizontalAxis, isLogarithmic: boolean) {
  const isDrawable = (value: number) => Number.isFinite(value) && (!isLogarithmic || value > 0)
  const all = visible.flatMap(({ points }) => points)
  const values = all.flatMap(({ y, min = y, max = y }) => [y, min, max]).filter(isDrawable)
  const vertical = valueAxis(
    values.reduce((a, b) => Math.min(a, b), Infinity),
    values.reduce((a, b) => Math.max(a, b), -Infinity),
    isLogarithmic,
  )
  const x = (value: number) => axis.position(value) * WIDTH
  const y = (value: number) => (isDrawable(value) ? (1 - vertical.position(value)) * HEIGHT : HEIGHT)
  const coordinates = (points: Point[], key: 'y' | 'min' | 'max') =>
    points.map((point) => `${x(point.x).toFixed(1)} ${y(point[key] ?? point.y).toFixed(1)}`).join('L')
  const labels: { left: number; text: string; color: string }[] = []
  const curves = visible.map(({ index, color, points }) => {
    // Gaps are found first, so that the curve bridges values that cannot be drawn.
    const parts = split(points, (a, b) => b.x - a.x > (axis.maxGap ?? Infinity))
      .map((part) => part.filter((point) => isDrawable(point.y)))
      .filter((part) => part.length)
    const markers = split(
      points,
      (a, b) => isFinitePoint(a) || isFinitePoint(b) || b.x - a.x > (axis.maxGap ?? Infinity),
    )
      .filter(([first]) => !isFinitePoint(first))
      .map((region) => ({ left: x(region[0].x), right: x(region.at(-1)!.x), text: formatValue(region[0].y) }))
    for (const { left, text } of markers)
      if (labels.every((label) => Math.abs(label.left - left) > LABEL_DISTANCE)) labels.push({ left, text, color })
    const banded = parts.filter((part) => part.some(({ min, max }) => min !== max))
    const dots = parts.filter((part) => part.length === 1 || (points.length <= 30 && !axis.maxGap)).flat()
    return {
      index,
      color,
      markers,
      line: parts.map((part) => `M${coordinates(part, 'y')}`).join(''),
      band: banded.map((part) => `M${coordinates(part, 'max')}L${coordinates(part.toReversed(), 'min')}Z`).join(''),
      dots: dots.map((point) => `M${coordinates([point], 'y')}h0`).join(''),
    }
  })
  const hasHiddenValues = all.some((point) => isFinitePoint(point) && !isDrawable(point.y))
  return { vertical, x, y, curves, labels, hasHiddenValues }
}

export function Chart({ label, series, axis, controls, children, onZoom, onPick }: Props) {
  const isolatedName = useSignal<string | undefined>(undefined)
  /** The pointer, in SVG coordinates. */
  const pointer = useSignal<{ x: number; y: number } | undefined>(undefined)
  const dragStart = useSignal<number | undefined>(undefined)
  const isLogarithmic = view.value.scale === 'log'
  const rows = useMemo(() => series.map(summarize), [series])
  const isolated = rows.find(({ name }) => name === isolatedName.value)
  const visible = isolated ? [isolated] : rows.slice(0, MAX_DRAWN_SERIES)
  const { vertical, x, y, curves, labels, hasHiddenValues } = useMemo(
    () => layOut(visible, axis, isLogarithmic),
    [rows, isolated, axis, isLogarithmic],
  )

  /** Returns the point of a series at the horizontal position `left`. A marker takes precedence. */
  const pointAt = ({ points }: Series, left: number) => {
    const distance = (point: Point) => Math.abs(x(point.x) - left)
    const point = nearest(points, (point) => distance(point) - (isFinitePoint(point) ? 0 : HIT_DISTANCE / 2))
    if (!point || distance(point) <= HIT_DISTANCE) return point
    const isCovered = axis.maxGap
      ? Math.abs(point.x - axis.value(left / WIDTH)) <= axis.maxGap / 2
      : left >= x(points[0].x) && left <= x(points.at(-1)!.x)
    return isCovered ? point : undefined
  }
  const hitsAt = (at: { x: number; y: number }) => {
    const hits = visible.flatMap((row) => [pointAt(row, at.x)].flatMap((point) => (point ? [{ row, point }] : [])))
    const distance = ({ point }: { point: Point }) =>
      isFinitePoint(point) ? Math.hypot(x(point.x) - at.x, y(point.y) - at.y) : Math.abs(x(point.x) - at.x)
    return { hits, closest: nearest(hits, distance) }
  }
  const locate = (event: PointerEvent) => {
    const { left, top, width, height } = (event.currentTarget as Element).getBoundingClientRect()
    const fraction = Math.max(0, Math.min(1, (event.clientX - left) / width))
    return { x: fraction * WIDTH, y: ((event.clientY - top) / height) * HEIGHT }
  }
  const onPointerUp = (event: PointerEvent) => {
    const [start, end] = [dragStart.value, locate(event)]
    dragStart.value = undefined
    if (start === undefined) return
    const { closest } = hitsAt(end)
    if (Math.abs(end.x - start) > HIT_DISTANCE)
      onZoom?.(axis.value(Math.min(start, end.x) / WIDTH), axis.value(Math.max(start, end.x) / WIDTH))
    else if (closest) onPick?.(closest.row.index, closest.point)
  }
  const cursor = pointer.value
  const hover = cursor && hitsAt(cursor)
  const hasNonFinite = rows.some((row) => row.firstNonFinite)
  const cell = (value: number | undefined) => (
    <td class="number">{value === undefined ? '–' : formatValue(value)}</td>
  )

  return (
    <>
      <div class="chart-controls">
        {controls}
        <label>
          <input
            type="checkbox"
            checked={isLogarithmic}
            onChange={() => navigate({ scale: isLogarithmic ? '' : 'log' })}
          />
          Log scale
        </label>
        {hasHiddenValues && <span class="muted">Zero and negative values are not drawn on a log scale.</span>}
        {!isolated && rows.length > visible.length && (
          <span class="muted">The chart shows the first {visible.length} series. Click another to see it.</span>
        )}
      </div>
      <div class="chart-plot">
        <div class="y-axis" aria-hidden="true">
          {vertical.ticks.map(([value, text]) => (
            <span key={value} style={{ top: `${(y(value) / HEIGHT) * 100}%` }}>
              {text}
            </span>
          ))}
        </div>
        <div class="chart-area">
          <svg
            viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
            preserveAspectRatio="none"
            role="img"
            aria-label={label}
            class={onPick && hover?.closest ? 'clickable' : ''}
            onPointerDown={(event) => {
              if (event.button) return
              event.currentTarget.setPointerCapture(event.pointerId)
              pointer.value = locate(event)
              dragStart.value = pointer.value.x
            }}
            onPointerMove={(event) => (pointer.value = locate(event))}
            onPointerUp={onPointerUp}
            onPointerCancel={() => (dragStart.value = undefined)}
            onPointerLeave={() => (pointer.value = undefined)}
          >
            {vertical.ticks.map(([value]) => (
              <line key={value} class="grid" x1="0" x2={WIDTH} y1={y(value)} y2={y(value)} />
            ))}
            {curves.map(({ index, color, markers, band, line, dots }) => (
              <g key={index} class={color}>
                {markers.map(({ left, right }) => (
                  <g key={left} class="marker">
                    <rect x={left} width={right - left} height={HEIGHT} />
                    <line x1={left} x2={left} y1="0" y2={HEIGHT} />
                  </g>
                ))}
                {band && <path class="band" d={band} />}
                {line && <path class="curve" d={line} />}
                {dots && <path class="dots" d={dots} />}
              </g>
            ))}
            {onZoom && cursor && dragStart.value !== undefined && (
              <rect
                class="selection"
                x={Math.min(dragStart.value, cursor.x)}
                width={Math.abs(cursor.x - dragStart.value)}
                height={HEIGHT}
              />
            )}
            {cursor && <line class="crosshair" x1={cursor.x} x2={cursor.x} y1="0" y2={HEIGHT} />}
            {hover?.hits
              .filter(({ point }) => isFinitePoint(point))
              .map(({ row, point }) => (
                <path key={row.index} class={`dots ${row.color}`} d={`M${x(point.x)} ${y(point.y)}h0`} />
              ))}
          </svg>
          {labels.map(({ left, text, color }) => (
            <span key={left} class={`marker-label ${color}`} style={{ left: `${(left / WIDTH) * 100}%` }}>
              <b>{text}</b>
            </span>
          ))}
          <div class="axis" aria-hidden="true">
            {axis.ticks.map(([value, text]) => (
              <span key={value} style={{ left: `${axis.position(value) * 100}%` }}>
                {text}
              </span>
            ))}
          </div>
        </div>
      </div>
      {children}
      <div class="table-scroll">
        <table aria-label="Legend">
          <thead>
            <tr>
              <th>
                {cursor
                  ? axis.describe(hover?.closest?.point.x ?? axis.value(cursor.x / WIDTH))
                  : `${rows.length} series`}
              </th>
              {hasNonFinite && <th>Not finite</th>}
              {[cursor ? 'Value' : 'Last', 'Min', 'Mean', 'Max'].map((name) => (
                <th class="number">{name}</th>
              ))}
            </tr>
          </thead>
          <tbody>
            {rows.slice(0, MAX_LISTED_SERIES).map((row) => {
              const { firstNonFinite: first, nonFiniteCount: count } = row
              const nonFinite =
                first &&
                `${formatValue(first.y)} at ${axis.describe(first.x)}${count > 1 ? ` and ${count - 1} more` : ''}`
              return (
                <tr key={row.index} class={isolated && isolated !== row ? 'dimmed' : ''}>
                  <td>
                    <button
                      class="link"
                      aria-pressed={isolated === row}
                      onClick={() => (isolatedName.value = isolated === row ? undefined : row.name)}
                    >
                      <i class={`dot ${row.color}`} />
                      {row.name}
                    </button>
                    {row.note && <span class="muted"> {row.note}</span>}
                  </td>
                  {hasNonFinite && (
                    <td class="non-finite">
                      {first && onPick ? (
                        <button class="link" title="Show the line" onClick={() => onPick(row.index, first)}>
                          {nonFinite}
                        </button>
                      ) : (
                        nonFinite
                      )}
                    </td>
                  )}
                  {cell(cursor ? pointAt(row, cursor.x)?.y : row.last)}
                  {cell(row.min)}
                  {cell(row.mean)}
                  {cell(row.max)}
                </tr>
              )
            })}
          </tbody>
        </table>
      </div>
    </>
  )
}
