/** The distribution and the percentiles of a numeric field, in the sidebar. */

import { queryInstant } from './api'
import { formatCount } from './histogram'
import { ViewLink } from './link'
import { useLoad } from './load'
import {
  type Buckets,
  type Measure,
  distributionQuery,
  encodeMeasure,
  formatQuantity,
  statisticQuery,
} from './numbers'
import { Failure } from './report'
import { query, view } from './state'
import { isPlainName } from './terms'
import { type TimeSpan, asWindow, resolveRange } from './time'

const SHOWN = ['min', 'p50', 'p95', 'p99', 'max'] as const
const BUCKETS = 24

async function loadDistribution(logQuery: string, measure: Measure, span: TimeSpan, abort: AbortSignal) {
  const { time, window } = asWindow(span)
  const values = await Promise.all(
    SHOWN.map(async (statistic) => {
      const samples = await queryInstant(
        statisticQuery(logQuery, measure, statistic, '', window).query,
        time,
        abort,
      )
      return samples.at(0)?.[1] ?? NaN
    }),
  )

  // The last bucket has the outliers, which would otherwise squeeze everything else into the first.
  const [min, , , p99, max] = values
  const buckets: Buckets = { low: min, width: ((p99 > min ? p99 : max) - min) / (BUCKETS - 1), count: BUCKETS }
  if (!(buckets.width > 0 && Number.isFinite(buckets.width))) return { values, buckets, counts: [] }

  const counts = new Array<number>(BUCKETS).fill(0)
  for (const [{ _bucket }, count] of await queryInstant(
    distributionQuery(logQuery, measure, buckets, window),
    time,
    abort,
  ))
    counts[Math.max(0, Number(_bucket) || 0)] += count
  return { values, buckets, counts }
}

export function Distribution({ measure }: { measure: Measure }) {
  const { name, unit } = measure
  const { range, columns } = view.value
  const { value, error } = useLoad(
    (abort) => loadDistribution(query.value, measure, resolveRange(range), abort),
    [query.value, measure, range],
  )
  if (error) return <Failure error={error} />
  if (!value) return <p class="muted">Computing…</p>

  const { values, buckets, counts } = value
  const bound = (index: number) => formatQuantity(buckets.low + index * buckets.width, unit)
  const describe = (index: number) =>
    `${bound(index)} ${index < BUCKETS - 1 ? `to ${bound(index + 1)}` : 'or more'}`
  const highest = Math.max(...counts)
  return (
    <div class="distribution">
      {counts.length > 0 && (
        <div
          role="img"
          aria-label={`Distribution of ${name}. Most values are ${describe(counts.indexOf(highest))}.`}
        >
          <div class="buckets">
            {counts.map((count, i) => (
              <span key={i} title={`${describe(i)}: ${formatCount(count)} lines`}>
                {count > 0 && <i style={{ height: `${(100 * count) / highest}%` }} />}
              </span>
            ))}
          </div>
          <div class="bounds">
            <small>{bound(0)}</small>
            <small>≥ {bound(BUCKETS - 1)}</small>
          </div>
        </div>
      )}
      <dl>
        {SHOWN.map((statistic, i) => (
          <div key={statistic}>
            <dt>{statistic}</dt>
            <dd class="number">{Number.isNaN(values[i]) ? '–' : formatQuantity(values[i], unit)}</dd>
          </div>
        ))}
      </dl>
      <ViewLink change={{ tab: 'chart', measure: encodeMeasure(measure) }}>Chart and group</ViewLink>
      {isPlainName(name) && (
        <ViewLink change={{ tab: 'lines', sort: `-${name}`, columns: [...new Set([...columns, name])] }}>
          Lines with the highest values
        </ViewLink>
      )}
    </div>
  )
}
