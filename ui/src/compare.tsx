/** Compare tab: how the current search differs from a baseline, from `/api/v1/compare`. */

import { useSignal } from '@preact/signals'
import { type QueryParams, rfc3339ToNanos } from './api'
import { formatCount } from './histogram'
import { extractSelector, parseLevel, parseQuery } from './logql'
import { Patterns } from './patterns'
import {
  type Example,
  Examples,
  Failure,
  PatternText,
  Pending,
  Warnings,
  formatShare,
  showLines,
  useReport,
} from './report'
import { navigate, query, utc, view } from './state'
import { plainText } from './terminal'
import { SECOND, type TimeSpan, formatDuration, formatRange, now, parseTime, resolveRange } from './time'
import { NO_BASELINE } from './view'

interface Span {
  start: string
  end: string
}

interface Totals {
  query: string
  ranges: Span[]
  seconds: number
  lines: number
}

interface Difference extends Span {
  change: 'new' | 'began' | 'more' | 'less' | 'gone' | 'changed'
  lines: number
  baseline_lines: number
  query: string
}

interface PatternChange extends Difference {
  pattern: string
  level: string
  expected_lines: number
  labels: { name: string; value: string }[]
  examples: Example[]
  settings: { name: string; value: string; baseline_value: string }[]
}

interface FieldChange extends Difference {
  name: string
  operator: string
  value: string
  estimated: boolean
}

interface Report {
  status: 'compared' | 'empty_selection' | 'empty_baseline'
  selection: Totals
  baseline: Totals
  patterns: PatternChange[]
  omitted_patterns: number
  fields: FieldChange[]
  omitted_fields: number
  warnings: string[]
}

const DAY = 86400n * SECOND

export function Compare() {
  const { baseline, baselineFrom, baselineTo } = view.value
  // A time that does not parse is sent as it is, so that the server reports it.
  const resolve = (time: string) => parseTime(time, now()) ?? time
  const { report, error, span, params } = useReport<Report>(
    'api/v1/compare',
    () => ({ baseline, baseline_start: resolve(baselineFrom), baseline_end: resolve(baselineTo) }),
    [baseline, baselineFrom, baselineTo],
  )
  return (
    <div class="report compare">
      <div class="toolbar">
        <BaselinePicker />
      </div>
      {report && <Sides report={report} />}
      {!report ? (
        <Pending name="Comparison" error={error} />
      ) : report.status === 'compared' ? (
        <Differences report={report} />
      ) : report.status === 'empty_baseline' ? (
        <>
          <Warnings warnings={report.warnings.slice(1)} />
          {parseQuery(query.value).filters.some(({ kind }) => kind === 'text' || kind === 'field') ? (
            <WholeStreams span={span} params={params} />
          ) : (
            <SelectionPatterns />
          )}
        </>
      ) : (
        <div class="empty">
          <h2>The selection is empty</h2>
          <p>No lines match the search in this time range.</p>
          <Warnings warnings={report.warnings.slice(1)} />
        </div>
      )}
    </div>
  )
}

/** Compares without the filters, which leave no baseline if they select something new, such as an alert's errors. */
function WholeStreams({ span, params }: { span: TimeSpan; params: QueryParams }) {
  const { baseline } = view.value
  const selector = extractSelector(query.value)
  const { report, error } = useReport<Report>(
    'api/v1/compare',
    () => ({ ...params, ...span, query: selector, baseline: baseline && extractSelector(baseline) }),
    [],
  )
  if (!report && !error) return <Pending />
  if (!report?.patterns.length && !report?.fields.length)
    return (
      <>
        <Failure name="Comparison without the filters" error={error} />
        <SelectionPatterns />
      </>
    )
  return (
    <>
      <p class="note">
        <b>The baseline is empty:</b> none of its lines pass the filters. Below, all lines of{' '}
        <code>{selector}</code> are compared instead.
      </p>
      <Sides report={report} />
      <Differences report={report} />
    </>
  )
}

const SelectionPatterns = () => (
  <>
    <p class="note">
      <b>The baseline is empty.</b> Choose another one above. These are the patterns of the selection.
    </p>
    <Patterns />
  </>
)

function BaselinePicker() {
  const { range, baseline, baselineFrom, baselineTo } = view.value
  const isEditing = useSignal(false)
  const { start, end } = resolveRange(range)
  // Shifting fixes the selection too, because the two would drift apart in a range that ends now.
  const shifted = (offset: bigint) => ({
    range: { from: String(start), to: String(end) },
    baselineFrom: String(start - offset),
    baselineTo: String(end - offset),
  })
  const presets = { 'Previous period': NO_BASELINE, Yesterday: shifted(DAY), 'Last week': shifted(7n * DAY) }
  const hasQuery = isEditing.value || baseline !== ''
  const isChosen = (preset: { baselineFrom: string; baselineTo: string }) =>
    !hasQuery && preset.baselineFrom === baselineFrom && preset.baselineTo === baselineTo
  return (
    <div class="choices" role="group" aria-label="Baseline">
      <span class="muted">Compare with</span>
      {!hasQuery && !Object.values(presets).some(isChosen) && (
        <button aria-pressed>
          {resolveRange({ from: baselineFrom, to: baselineTo }).end > start ? 'Surrounding time' : 'Chosen time'}
        </button>
      )}
      {Object.entries(presets).map(([name, preset]) => (
        <button
          key={name}
          aria-pressed={isChosen(preset)}
          onClick={() => {
            isEditing.value = false
            navigate({ ...NO_BASELINE, ...preset })
          }}
        >
          {name}
        </button>
      ))}
      <button aria-pressed={hasQuery} onClick={() => (isEditing.value = true)}>
        Another query
      </button>
      {hasQuery && (
        <form
          key={baseline}
          onSubmit={(event) => {
            event.preventDefault()
            const text = String(new FormData(event.currentTarget).get('baseline')).trim()
            navigate({ ...(baseline ? {} : NO_BASELINE), baseline: text })
          }}
        >
          <input
            name="baseline"
            aria-label="Baseline query"
            spellcheck={false}
            defaultValue={baseline || query.value}
          />
          <button class="primary">Apply</button>
        </form>
      )}
    </div>
  )
}

const formatFactor = (factor: number) => `${factor < 10 ? factor.toFixed(1) : formatCount(Math.round(factor))}×`

function Sides({ report: { selection, baseline, status } }: { report: Report }) {
  const isSameQuery = selection.query === baseline.query
  const factor = isSameQuery
    ? selection.lines / selection.seconds / (baseline.lines / baseline.seconds)
    : selection.lines / baseline.lines
  const side = (name: string, { lines, seconds, ranges, query }: Totals) => (
    <div>
      <dt>
        <i class={`dot ${name.toLowerCase()}-color`} />
        {name}
      </dt>
      <dd>
        <b>
          {formatCount(lines)} line{lines === 1 ? '' : 's'}
        </b>{' '}
        in {formatDuration(seconds)}
        <span class="muted">
          {ranges.map(({ start, end }) => formatRange({ from: start, to: end }, utc.value)).join(' and ')}
        </span>
        {!isSameQuery && <code>{query}</code>}
      </dd>
    </div>
  )
  return (
    <dl class="sides">
      {side('Selection', selection)}
      {side('Baseline', baseline)}
      {status === 'compared' && (
        <div>
          <dt>Volume</dt>
          <dd>
            <b>
              {Math.abs(Math.log(factor)) < 0.1
                ? 'About the same'
                : factor > 1
                  ? `${formatFactor(factor)} more`
                  : `${formatFactor(1 / factor)} less`}
            </b>
            <span class="muted">{isSameQuery ? 'lines per second' : 'lines in total'}</span>
          </dd>
        </div>
      )}
    </dl>
  )
}

const open = ({ query, start, end }: Difference) => showLines(query, rfc3339ToNanos(start), rfc3339ToNanos(end))

function Differences({ report }: { report: Report }) {
  const { patterns, fields } = report
  const omitted = (count: number) =>
    count > 0 && <p class="omitted muted">{formatCount(count)} more are not listed.</p>
  return (
    <>
      {!patterns.length && !fields.length && (
        <div class="empty">
          <h2>No differences</h2>
          <p>Both sides have the same patterns, labels and fields, in similar proportions.</p>
        </div>
      )}
      <div class="differences">
        {patterns.length > 0 && (
          <section class="changed-patterns">
            <h2>Patterns that changed</h2>
            <ul aria-label="Patterns that changed">
              {patterns.map((row) => (
                <PatternRow key={row.query} row={row} report={report} />
              ))}
            </ul>
            {omitted(report.omitted_patterns)}
          </section>
        )}
        {fields.length > 0 && (
          <section class="changed-fields">
            <h2>Labels and fields that stand out</h2>
            <ul aria-label="Labels and fields that stand out">
              {fields.map((row) => (
                <FieldRow key={row.query} row={row} report={report} />
              ))}
            </ul>
            {omitted(report.omitted_fields)}
          </section>
        )}
      </div>
      <div class="footnotes">
        <Warnings warnings={report.warnings} />
      </div>
    </>
  )
}

/** Formats lines per second in the unit that suits `reference`, so that two rates can be compared at a glance. */
function formatRate(rate: number, reference: number): string {
  const [seconds, unit] = reference >= 1 ? [1, 's'] : reference >= 1 / 60 ? [60, 'min'] : [3600, 'h']
  const count = rate * seconds
  return `${count >= 100 ? formatCount(Math.round(count)) : Number(count.toPrecision(2))}/${unit}`
}

function PatternRow({ row, report: { selection, baseline } }: { row: PatternChange; report: Report }) {
  const { change, lines, expected_lines: expected, pattern, examples } = row
  const level = parseLevel(row.level)
  const factor = change === 'more' ? lines / expected : change === 'less' ? expected / lines : 0
  // The sides differ in length, so their counts cannot be compared. Different queries need not cover time evenly.
  const describe = (count: number) =>
    selection.query === baseline.query
      ? formatRate(count / selection.seconds, Math.max(lines, expected) / selection.seconds)
      : formatCount(count < 10 ? Number(count.toFixed(1)) : Math.round(count))
  return (
    <li class={['new', 'began', 'more'].includes(change) ? `is-${level}` : ''}>
      <span
        class={`change ${change}`}
        title={`Without a change, about ${Math.round(expected)} lines were expected`}
      >
        {factor ? `${formatFactor(factor)} ${change}` : change}
      </span>
      <span
        class="number"
        title={`${formatCount(lines)} lines, and ${formatCount(row.baseline_lines)} in the baseline`}
      >
        <b>{describe(lines)}</b>
        <small>{change === 'began' ? 'late in baseline' : `expected ${describe(expected)}`}</small>
      </span>
      <div>
        <button class="pattern" title="Show these lines" onClick={() => open(row)}>
          <PatternText pattern={pattern} level={level} />
        </button>
        {row.settings.length > 0 && (
          <p class="origin">
            {row.settings.map(({ name, value, baseline_value }) => (
              <code key={name}>
                {name}: {baseline_value} → <b>{value}</b>
              </code>
            ))}
          </p>
        )}
        {row.labels.length > 0 && (
          <p class="origin">
            <span class="muted">from</span>
            {row.labels.map(({ name, value }) => (
              <code key={name}>
                {name}=<b>{plainText(value)}</b>
              </code>
            ))}
          </p>
        )}
        {examples[0]?.line !== pattern && <Examples examples={examples.slice(0, 1)} />}
      </div>
    </li>
  )
}

function FieldRow({ row, report }: { row: FieldChange; report: Report }) {
  const bar = (side: 'selection' | 'baseline', lines: number) => (
    <span class="proportion" title={`Share of the ${side}'s lines`}>
      <span class="track">
        <i class={`${side}-color`} style={{ width: `${(100 * lines) / report[side].lines}%` }} />
      </span>
      <span class="visually-hidden">{side}</span>
      <span class="number">{formatShare(lines, report[side].lines)}</span>
      <span class="number muted">
        {row.estimated && '≈ '}
        {formatCount(lines)}
      </span>
    </span>
  )
  return (
    <li>
      <p>
        <button class="pattern" title="Show these lines" onClick={() => open(row)}>
          {row.name}
          {row.operator === '=' ? '=' : ` ${row.operator} `}
          <b>{plainText(row.value)}</b>
        </button>
        {row.change !== 'more' && <span class={`change ${row.change}`}>{row.change}</span>}
      </p>
      {bar('selection', row.lines)}
      {bar('baseline', row.baseline_lines)}
    </li>
  )
}
