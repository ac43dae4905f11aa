/** Runs page: the runs of the time range and how they ended, from `/api/v1/runs`. */

import { useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useMemo } from 'preact/hooks'
import { get } from './api'
import { Curves } from './curves'
import {
  ErrorCount,
  Progress,
  type Run,
  compare,
  formatHours,
  formatMoment,
  rangeOfRuns,
  runKey,
  showRunLines,
  toNanos,
} from './diagnosis'
import { countExecutions } from './executions'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { ViewLink } from './link'
import { useLoad } from './load'
import { Outcome } from './outcome'
import { Failure, Pending, Warnings, useReport } from './report'
import { type Group, LostHours, type Summary, groupAsSummary, groupByCause } from './rungroups'
import { RECENT } from './runlink'
import { MetricChoice, type Metrics, isLowerBetter, useMetrics } from './runmetrics'
import {
  STATUSES,
  type SortValue,
  categoryName,
  causeOrReason,
  differingSettings,
  groupRuns,
  matchesSearch,
  sortRuns,
} from './runtable'
import { formatValue } from './scale'
import { amend, navigate, view } from './state'
import { type TimeSpan, formatDuration, isLive, resolveRange } from './time'

export interface RunList {
  runs: Run[]
  warnings: string[]
}

interface Column {
  name: string
  value: (run: Run) => SortValue
  /** Defaults to the value. */
  cell?: (run: Run) => ComponentChildren
  class: string
}

const REFRESH_INTERVAL_MS = 30_000
const PAGE_ROWS = 200
/** The groupings for which the server has sums. */
const SUMMED = ['node', 'owner', 'category']
const ALL_TIME = { from: 'now-1000w', to: 'now' }

/** Returns the columns after the run and its outcome, without those that are empty for all `runs`. */
function detailColumns(runs: Run[], span: TimeSpan, metrics: Metrics): Column[] {
  const numeric = (name: string, value: Column['value'], cell?: Column['cell']) => ({
    name,
    value,
    cell,
    class: 'number optional',
  })
  const settings = differingSettings(runs)
  const metricColumns = view.value.metrics.flatMap((field) =>
    (['best', 'last'] as const).map((which): Column => {
      const value = (run: Run) => metrics(run, field)?.[which]
      const name = `${which === 'last' ? which : isLowerBetter(field) ? 'min' : 'max'} ${field}`
      return {
        name,
        value,
        cell: (run) => formatValue(value(run)!),
        class: which === 'best' ? 'number' : 'number optional',
      }
    }),
  )
  const columns: Column[] = [
    numeric(
      'Progress',
      ({ progress }) => progress && (progress.fraction ?? 0),
      (run) => <Progress run={run} />,
    ),
    numeric(
      'Last line',
      (run) => Date.parse(run.last),
      (run) => <span title={`First line: ${formatMoment(run.first, span)}`}>{formatMoment(run.last, span)}</span>,
    ),
    numeric(
      'Duration',
      (run) => run.duration_seconds,
      (run) => formatDuration(run.duration_seconds!),
    ),
    numeric(
      'Train loss',
      (run) => run.loss,
      (run) => formatValue(run.loss!),
    ),
    ...settings.map((name) => ({
      name,
      value: (run: Run) => run.settings[name],
      class: 'number optional setting',
    })),
    { name: 'Owner', value: (run) => run.owner || null, class: 'optional' },
    numeric(
      'GPU hours',
      (run) => (run.gpus ? run.gpu_hours : null),
      (run) => formatHours(run.gpu_hours),
    ),
    { ...numeric('Workers', (run) => run.ranks || null), class: 'number optional minor' },
    { ...numeric('Restarts', (run) => run.restarts || null), class: 'number optional minor' },
    numeric(
      'Lines',
      (run) => run.lines,
      (run) => (
        <button class="link" title="Show the lines" onClick={() => showRunLines(run, run.query)}>
          {formatCount(run.lines)}
        </button>
      ),
    ),
    numeric(
      'Error lines',
      (run) => run.errors,
      (run) => <ErrorCount run={run} query={run.context_query} errors={run.errors} />,
    ),
  ]
  if (runs.some(({ service }) => service !== runs[0].service))
    columns.unshift({ name: 'Service', value: (run) => run.service, class: 'optional minor' })
  return [...metricColumns, ...columns.filter(({ value }) => runs.some((run) => value(run) != null))]
}

/** Returns `listed`, in which the runs that the server left without a status get one as time goes on. */
function useDiagnosed(listed: Run[], span: TimeSpan) {
  const diagnosed = useSignal(new Map<Run, Run>())
  const { error } = useLoad(
    async (abort) => {
      for (const run of listed.filter(({ status }) => status === 'unknown')) {
        const params = { query: run.query, by: run.by, start: toNanos(run.first), end: span.end }
        const { runs } = await get<RunList>('api/v1/runs', abort, params)
        diagnosed.value = new Map(diagnosed.value).set(run, { ...run, ...runs[0], id: run.id })
      }
    },
    [String(span.end)],
  )
  return {
    runs: useMemo(() => listed.map((run) => diagnosed.value.get(run) ?? run), [listed, diagnosed.value]),
    error,
  }
}

export function Runs() {
  const { runKey: by, query } = view.value
  // A list that is diagnosed run by run would start over.
  const refreshMs = ({ runs }: RunList) =>
    isLive(view.value.range) && runs.every(({ status }) => status !== 'unknown') ? REFRESH_INTERVAL_MS : 0
  const { report, error, span } = useReport('api/v1/runs', () => ({ by }), [by], refreshMs)
  return (
    <>
      {query && (
        <p class="note">
          Only the lines of <code>{query}</code> are considered.{' '}
          <ViewLink change={{ query: '' }}>Consider all lines</ViewLink>
        </p>
      )}
      {report ? <LoadedRuns report={report} span={span} error={error} /> : <Pending name="Runs" error={error} />}
    </>
  )
}

function LoadedRuns({ report, span, error }: { report: RunList; span: TimeSpan; error?: string }) {
  const { runSearch, runStatus, runCategory, runGroup } = view.value
  const { runs, error: diagnosisError } = useDiagnosed(report.runs, span)
  const found = runs.filter((run) => matchesSearch(run, runSearch))
  const shown = found.filter(
    (run) => (!runStatus || run.status === runStatus) && (!runCategory || run.category === runCategory),
  )
  const charted = view.value.charted.flatMap((key) => runs.filter((run) => runKey(run) === key))
  const Table = SUMMED.includes(runGroup) ? SummedRunTable : RunTable
  return (
    <div class="runs">
      <div class="run-filters">
        <input
          type="search"
          aria-label="Search runs"
          placeholder="Name, ID, cause or setting=value"
          value={runSearch}
          onInput={(event) => amend({ runSearch: event.currentTarget.value })}
        />
        <Filter label="Status" parameter="runStatus" runs={found} value={(run) => run.status} />
        <Filter label="Category" parameter="runCategory" runs={found} value={(run) => run.category ?? ''} />
        <label>
          Group by
          <select
            aria-label="Group by"
            value={runGroup}
            onChange={(event) => navigate({ runGroup: event.currentTarget.value })}
          >
            {['', 'cause', ...SUMMED].map((name) => (
              <option value={name}>{name || 'nothing'}</option>
            ))}
          </select>
        </label>
        {runs.length > 0 && <MetricChoice runs={shown} />}
        <span role="status">
          {shown.length < runs.length && `${formatCount(shown.length)} of `}
          {formatCount(runs.length)} {runs.length === 1 ? 'run' : 'runs'}
        </span>
      </div>
      <div>
        <Failure name="Runs" error={error} isStale />
        <Failure name="The status of some runs" error={diagnosisError} />
        <Warnings warnings={report.warnings} />
      </div>
      {shown.length > 0 && <Table key={runGroup} runs={shown} span={span} />}
      {!found.length && /^[^\s=]+$/.test(runSearch.trim()) && (
        <p class="empty">
          <ViewLink change={{ run: `=${runSearch.trim()}`, range: RECENT }}>
            Look for the run {runSearch} in the last 30 days
          </ViewLink>
        </p>
      )}
      {!shown.length && runs.length > 0 && <p class="empty">No run matches these filters.</p>}
      {!runs.length && (
        <p class="empty">
          No runs in this time range. A run is a scheduler’s job, or a pod or file that logs training steps. To send
          one, run <code>skald push --exec python train.py</code>. To add other pods, set{' '}
          <code>limits_config.run_selectors</code>.{' '}
          <button class="link" onClick={() => navigate({ range: ALL_TIME })}>
            Search all time
          </button>
        </p>
      )}
      {charted.length > 0 && (
        <div class="run-curves">
          {charted.length === 2 && <CompareButton runs={charted} />}
          <Curves runs={charted.map(({ id, query }) => ({ name: id, query }))} range={rangeOfRuns(charted)} />
        </div>
      )}
    </div>
  )
}

/** Compares the lines of two runs. The one that ended better, or else the earlier one, is the baseline. */
function CompareButton({ runs }: { runs: Run[] }) {
  const [run, baseline] = runs.toSorted(
    (a, b) => STATUSES.indexOf(a.status) - STATUSES.indexOf(b.status) || Date.parse(b.first) - Date.parse(a.first),
  )
  return (
    <button class="link" onClick={() => compare(run, run.context_query, baseline.context_query, baseline)}>
      Compare the lines of these two runs
    </button>
  )
}

/** A choice among the values of `runs`, with their counts. */
function Filter({
  label,
  parameter,
  runs,
  value,
}: {
  label: string
  parameter: 'runStatus' | 'runCategory'
  runs: Run[]
  value: (run: Run) => string
}) {
  const groups = new Map(groupRuns(runs, value))
  const names = [...new Set([...groups.keys(), view.value[parameter]])].filter(Boolean)
  return (
    <label>
      {label}
      <select
        aria-label={label}
        value={view.value[parameter]}
        onChange={(event) => navigate({ [parameter]: event.currentTarget.value })}
      >
        <option value="">all</option>
        {names.map((name) => (
          <option key={name} value={name}>
            {categoryName(name)} ({groups.get(name)?.length ?? 0})
          </option>
        ))}
      </select>
    </label>
  )
}

function SummedRunTable({ runs, span }: { runs: Run[]; span: TimeSpan }) {
  const { runGroup, runKey: by, range } = view.value
  const { report, error } = useReport<Summary>(
    'api/v1/runs/summary',
    () => ({ group_by: runGroup, by }),
    [runGroup, by],
    () => (isLive(range) ? REFRESH_INTERVAL_MS : 0),
  )
  if (!report && !error) return <Pending />
  return (
    <>
      <Failure name={`Sums by ${runGroup}`} error={error} isStale={!!report} />
      <RunTable runs={runs} span={span} summary={report} />
    </>
  )
}

function RunTable({ runs, span, summary }: { runs: Run[]; span: TimeSpan; summary?: Summary }) {
  const { runSort, runGroup, runSearch, runStatus, runCategory } = view.value
  const direction = runSort.startsWith('-') ? -1 : 1
  const openKey = useSignal<string | undefined>(undefined)
  const maxRows = useSignal(PAGE_ROWS)

  const { metrics, notes, error } = useMetrics(runs)
  const details = detailColumns(runs, span, metrics)
  const outcome: Column = { name: 'Outcome', value: (run) => STATUSES.indexOf(run.status), class: '' }
  const columns: Column[] = [{ name: 'Run', value: (run) => run.id, class: '' }, outcome, ...details]
  const sortedBy = columns.find(({ name }) => name === runSort.replace(/^-/, '')) ?? outcome
  const sorted = sortRuns(runs, sortedBy.value, direction)

  const row = (run: Run) => <RunRow key={runKey(run)} run={run} details={details} />
  const group = ({ key, members, total = 0, title }: Group) => {
    const isOpen = openKey.value === key
    const header = (
      <tr key={key} class="run-group">
        <td colSpan={columns.length}>
          <button aria-expanded={isOpen} onClick={() => (openKey.value = isOpen ? undefined : key)}>
            <Icon name={isOpen ? 'down' : 'right'} />
            <span class="count">
              {formatCount(members.length)}
              {members.length < total && ` of ${formatCount(total)}`}{' '}
              {Math.max(members.length, total) === 1 ? 'run' : 'runs'}
            </span>
            {title}
          </button>
        </td>
      </tr>
    )
    return isOpen ? [header, ...members.map(row)] : [header]
  }
  const groups = summary ? groupAsSummary(sorted, summary) : runGroup === 'cause' && groupByCause(sorted)
  // The list has only the latest runs, so without a filter, a group stays even if none of its runs is listed.
  const isFiltered = runSearch || runStatus || runCategory
  const rows = groups
    ? groups.filter(({ members }) => members.length || !isFiltered).flatMap(group)
    : sorted.map(row)

  return (
    <div class="run-list">
      <Warnings warnings={summary?.warnings ?? []} />
      {summary && <LostHours {...summary.totals} />}
      <Failure name="Metrics" error={error} />
      <Warnings warnings={notes} />
      <table aria-label="Runs">
        <thead>
          <tr>
            {columns.map((column) => (
              <Header column={column} direction={column === sortedBy ? direction : 0} />
            ))}
          </tr>
        </thead>
        <tbody>{rows.slice(0, maxRows.value)}</tbody>
      </table>
      {rows.length > maxRows.value && (
        <button class="link more-runs" onClick={() => (maxRows.value = Infinity)}>
          Show {formatCount(rows.length - maxRows.value)} more
        </button>
      )}
    </div>
  )
}

/** `direction` is 0 unless the table is sorted by this column. */
function Header({ column, direction }: { column: Column; direction: number }) {
  return (
    <th class={column.class} aria-sort={direction ? (direction > 0 ? 'ascending' : 'descending') : undefined}>
      <button
        title={`Sort by ${column.name}`}
        onClick={() => navigate({ runSort: (direction > 0 ? '-' : '') + column.name })}
      >
        {column.name.split(/(?<=_)/).map((word, i) => [i > 0 && <wbr />, word])}
      </button>
    </th>
  )
}

function RunRow({ run, details }: { run: Run; details: Column[] }) {
  const key = runKey(run)
  const { charted, range } = view.value
  const isTicked = charted.includes(key)
  // With a fixed start, the address of the run's page still finds the run later.
  const runPage = { run: key, range: { from: String(resolveRange(range).start), to: range.to } }
  // People know a run of MLflow by its name, and only paste its ID.
  const names = (run.aliases ?? []).filter((alias) => !/^[0-9a-f]{32}$/.test(alias) && !run.id.includes(alias))
  return (
    <tr>
      <td>
        <div class="run-name">
          <input
            type="checkbox"
            aria-label={`Chart ${run.id}`}
            title="Chart the loss and other numbers of this run"
            checked={isTicked}
            onChange={() => navigate({ charted: isTicked ? charted.filter((k) => k !== key) : [...charted, key] })}
          />
          <div>
            <ViewLink change={runPage}>{run.id}</ViewLink>
            {!run.id.includes(run.job_name) && <div class="muted">{run.job_name}</div>}
            {names.length > 0 && <div class="muted">{names.join(', ')}</div>}
          </div>
        </div>
      </td>
      <td class="outcome" onClick={() => getSelection()?.isCollapsed !== false && navigate(runPage)}>
        <div>
          <Outcome run={run} text={causeOrReason(run)} />
        </div>
        {!!run.total_executions && <p class="muted">{countExecutions(run)}</p>}
      </td>
      {details.map((column) => (
        <td class={column.class}>{column.value(run) == null ? '–' : (column.cell ?? column.value)(run)}</td>
      ))}
    </tr>
  )
}
