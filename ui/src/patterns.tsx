/** Patterns tab: the patterns of the current search, from `/api/v1/patterns`. */

import { useSignal } from '@preact/signals'
import { currentFields } from './fieldlist'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { isUnnamed } from './line'
import { parseLevel, parseQuery, quote } from './logql'
import {
  type Example,
  Examples,
  Nothing,
  OrderChoice,
  PatternText,
  Pending,
  Warnings,
  formatShare,
  showLines,
  useReport,
} from './report'
import { nameSlot } from './slots'
import { navigate, search } from './state'
import { formatBytes } from './status'
import { plainText } from './terminal'
import { extend } from './terms'
import { SECOND, type TimeSpan, niceStep } from './time'

interface Pattern {
  pattern: string
  query: string
  level: string
  services: string[]
  lines: number
  bytes: number
  examples: Example[]
  histogram: [number, number][]
}

interface Report {
  lines: number
  bytes: number
  total_patterns: number
  patterns: Pattern[]
  warnings: string[]
}

/** More than are rendered at first, because rare errors sort to the top. */
const MAX_PATTERNS = 2000
const PAGE_SIZE = 200
const MAX_SEARCH_LENGTH = 4000
const SPARKLINE_BUCKETS = 24

const isError = ({ level }: Pattern) => Number(['error', 'critical'].includes(parseLevel(level)))
const ORDERS: Record<string, (a: Pattern, b: Pattern) => number> = {
  'Errors first': (a, b) => isError(b) - isError(a) || b.lines - a.lines,
  'Most lines': (a, b) => b.lines - a.lines,
  'Most bytes': (a, b) => b.bytes - a.bytes,
  Rarest: (a, b) => a.lines - b.lines,
}

export function Patterns() {
  const order = useSignal('Errors first')
  const shown = useSignal(PAGE_SIZE)
  const { report, span, error } = useReport<Report>(
    'api/v1/patterns',
    (span) => ({ step: niceStep(span, 4 * SPARKLINE_BUCKETS), limit: MAX_PATTERNS }),
    [],
  )
  if (!report) return <Pending name="Patterns" error={error} />
  if (!report.lines) return <Nothing text="No lines match in this time range." warnings={report.warnings} />
  const { patterns, total_patterns: total } = report
  return (
    <div class="report patterns">
      <div class="toolbar">
        <p>
          <b>
            {formatCount(total)} pattern{total === 1 ? '' : 's'}
          </b>{' '}
          in {formatCount(report.lines)} line{report.lines === 1 ? '' : 's'}, {formatBytes(report.bytes)}
          {total > patterns.length && `. Only the ${formatCount(patterns.length)} most frequent are listed`}
          <span class="muted">. Click a placeholder to count its values.</span>
        </p>
        <OrderChoice names={Object.keys(ORDERS)} order={order} />
      </div>
      <Warnings warnings={report.warnings} />
      <ul aria-label="Patterns">
        {[...patterns]
          .sort(ORDERS[order.value])
          .slice(0, shown.value)
          .map((pattern) => (
            <PatternRow key={pattern.query} row={pattern} total={report.lines} span={span} />
          ))}
      </ul>
      {patterns.length > shown.value && (
        <button class="link omitted" onClick={() => (shown.value += PAGE_SIZE)}>
          Show more patterns
        </button>
      )}
    </div>
  )
}

function PatternRow({ row, total, span }: { row: Pattern; total: number; span: TimeSpan }) {
  const isOpen = useSignal(false)
  const level = parseLevel(row.level)
  // The server appends the filter that selects the pattern, and then one for each overlapping pattern.
  const filters = parseQuery(row.query).filters.map(({ text }) => text)
  const exclusions = filters
    .slice(filters.findLastIndex((text) => text.startsWith('|= pattern(')) + 1)
    .map((text) => text.replace('!= ', '-'))
  const lines = extend(search.value, [`pattern(${quote(row.pattern)})`, ...exclusions].join(' '))
  const show = () => showLines(lines.length > MAX_SEARCH_LENGTH ? row.query : lines, span.start, span.end)
  const exclude = () => navigate({ query: extend(search.value, `-pattern(${quote(row.pattern)})`) })
  const count = async (slot: number) => {
    const taken = (await currentFields()).fields.filter(({ parser }) => !parser).map(({ name }) => name)
    const { name, pattern } = nameSlot(row.pattern, slot, taken)
    navigate({
      query: extend(search.value, `pattern(${quote(pattern)})`),
      tab: 'chart',
      group: name,
      statistic: '',
      measure: '',
    })
  }
  // LogQL cannot negate a sequence of filters, so the lines of the overlapping patterns would disappear too.
  const overlaps = exclusions.length > 0
  return (
    <li class={`is-${level}`}>
      <button class="number" title="Show these lines" onClick={show}>
        <b>{formatCount(row.lines)}</b>
        <span class="visually-hidden"> lines</span>
      </button>
      <span class="number muted share">{formatShare(row.lines, total)}</span>
      <span class="number muted bytes">{formatBytes(row.bytes)}</span>
      <Sparkline samples={row.histogram} range={span} />
      <div>
        <div class="pattern" title="Show these lines" onClick={show}>
          <PatternText pattern={row.pattern} level={level} onSlot={count} />
        </div>
        {!row.services.every(isUnnamed) && <p class="services">{plainText(row.services.join(', '))}</p>}
        {isOpen.value && <Examples examples={row.examples} />}
      </div>
      <span class="tools">
        <button
          title="Examples"
          aria-label="Examples"
          aria-expanded={isOpen.value}
          onClick={() => (isOpen.value = !isOpen.value)}
        >
          <Icon name={isOpen.value ? 'down' : 'right'} />
        </button>
        <button
          title={overlaps ? 'Cannot be excluded without hiding lines of other patterns' : 'Exclude these lines'}
          aria-label="Exclude these lines"
          disabled={overlaps}
          onClick={exclude}
        >
          <Icon name="exclude" />
        </button>
      </span>
    </li>
  )
}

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
