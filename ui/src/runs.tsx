/** Runs tab: the runs of the time range and how they ended, from `/api/v1/runs`. */

import { type Signal, signal, useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useEffect, useMemo } from 'preact/hooks'
import { request } from './api'
import { Curves } from './curves'
import { Diagnosis, ErrorCount, type Run, formatHours, formatMoment, showRunLines, toNanos } from './diagnosis'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { Pending, Warnings, useReport } from './report'
import { RunSums } from './runsums'
import {
  PROBLEMS,
  STATUSES,
  type SortValue,
  categoryName,
  differingSettings,
  groupRuns,
  matchesSearch,
  sortRuns,
} from './runtable'
import { formatValue } from './scale'
import { navigate, view } from './state'
import { type TimeSpan, formatDuration } from './time'

interface RunList {
  keys: string[]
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

const PAGE_ROWS = 200
const GROUPINGS = ['node', 'owner', 'category']
const ALL_TIME = { from: 'now-1000w', to: 'now' }

// These outlive the tab, so that the table is the same after a look at a run's lines.
const search = signal('')
const status = signal('')
const category = signal('')
const isGrouped = signal(false)
const order = signal({ column: 'Outcome', direction: 1 })

const runKey = ({ by, id }: Run) => `${by}=${id}`
const folder = ({ files }: Run) => files[0]?.replace(/\/(run_id=.*|[^/]*)$/, '')
const causeKey = ({ status, category, signature }: Run) => `${status} ${category} ${signature}`

/** Returns the run of the same service and folder to compare `run` with: a successful one if possible, and an earlier one. */
function findBaseline(run: Run, runs: Run[]): Run | undefined {
  const others = runs.filter(
    (other) => other !== run && other.service === run.service && folder(other) === folder(run),
  )
  const distance = (other: Run) =>
    (other.status === 'succeeded' ? 0 : PROBLEMS.includes(other.status) ? 4 : 2) +
    Number(toNanos(other.first) > toNanos(run.first))
  return others.sort((a, b) => distance(a) - distance(b))[0]
}

/** Returns the columns after the run and its outcome, without those that are empty for all `runs`. */
function detailColumns(runs: Run[], span: TimeSpan): Column[] {
  const numeric = (name: string, value: Column['value'], cell?: Column['cell']) => ({
    name,
    value,
    cell,
    class: 'number optional',
  })
  const settings = differingSettings(runs)
  const columns: Column[] = [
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
      'Final loss',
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
      'Errors',
      (run) => run.errors,
      (run) => <ErrorCount run={run} query={run.context_query} errors={run.errors} />,
    ),
  ]
  if (runs.some(({ service }) => service !== runs[0].service))
    columns.unshift({ name: 'Service', value: (run) => run.service, class: 'optional minor' })
  return columns.filter(({ value }) => runs.some((run) => value(run) != null))
}

/** Returns `listed`, in which the runs that the server left without a status get one as time goes on. */
function useDiagnosed(listed: Run[], span: TimeSpan): Run[] {
  const diagnosed = useSignal(new Map<Run, Run>())
  useEffect(() => {
    const abort = new AbortController()
    const diagnoseRest = async () => {
      for (const run of listed.filter(({ status }) => status === 'unknown')) {
        const params = { query: run.query, by: run.by, start: toNanos(run.first), end: span.end }
        const response = await request('api/v1/runs', params, { signal: abort.signal })
        const { runs }: RunList = await response.json()
        diagnosed.value = new Map(diagnosed.value).set(run, { ...run, ...runs[0], id: run.id })
      }
    }
    // After an error, the rest stay unknown. Opening one shows why.
    diagnoseRest().catch(() => {})
    return () => abort.abort()
  }, [listed])
  return useMemo(() => listed.map((run) => diagnosed.value.get(run) ?? run), [listed, diagnosed.value])
}

export function Runs() {
  /** The key that the user chose. Empty lets the server detect it. */
  const by = useSignal('')
  const { sums } = view.value
  const listGroup = (name: string) => {
    search.value = `${sums}=${name}`
    status.value = category.value = ''
    navigate({ sums: '' })
  }
  return (
    <>
      <div class="run-views" role="group" aria-label="View">
        {['', ...GROUPINGS].map((name) => (
          <button aria-pressed={sums === name} onClick={() => navigate({ sums: name })}>
            {name ? `By ${name}` : 'List'}
          </button>
        ))}
      </div>
      {GROUPINGS.includes(sums) ? (
        <RunSums groupBy={sums} by={by.value} onOpen={listGroup} />
      ) : (
        <ListedRuns by={by} />
      )}
    </>
  )
}

function ListedRuns({ by }: { by: Signal<string> }) {
  const { report, error, span } = useReport<RunList>('api/v1/runs', () => ({ by: by.value }), [by.value])
  return report ? <LoadedRuns report={report} by={by} span={span} /> : <Pending error={error} />
}

function LoadedRuns({ report, by, span }: { report: RunList; by: Signal<string>; span: TimeSpan }) {
  const runs = useDiagnosed(report.runs, span)
  const found = runs.filter((run) => matchesSearch(run, search.value))
  const shown = found.filter(
    (run) => (!status.value || run.status === status.value) && (!category.value || run.category === category.value),
  )
  const charted = view.value.charted.flatMap((key) => runs.filter((run) => runKey(run) === key))
  return (
    <div class="runs">
      <div class="run-filters">
        <input
          type="search"
          aria-label="Search runs"
          placeholder="Name, cause or setting=value"
          value={search.value}
          onInput={(event) => (search.value = event.currentTarget.value)}
        />
        <Filter label="Status" state={status} runs={found} value={(run) => run.status} />
        <Filter label="Category" state={category} runs={found} value={(run) => run.category ?? ''} />
        <label>
          <input type="checkbox" checked={isGrouped.value} onChange={() => (isGrouped.value = !isGrouped.value)} />
          Group by cause
        </label>
        {report.keys.length > 1 && (
          <label>
            Identify by
            <select value={by.value} onChange={(event) => (by.value = event.currentTarget.value)}>
              {['', ...report.keys].map((name) => (
                <option value={name}>{name || 'automatic'}</option>
              ))}
            </select>
          </label>
        )}
        <span role="status">
          {shown.length < runs.length && `${formatCount(shown.length)} of `}
          {formatCount(runs.length)} {runs.length === 1 ? 'run' : 'runs'}
        </span>
      </div>
      <div>
        <Warnings warnings={report.warnings} />
      </div>
      {shown.length > 0 && <RunTable runs={shown} all={runs} span={span} />}
      {!shown.length && runs.length > 0 && <p class="empty">No run matches these filters.</p>}
      {!runs.length && (
        <p class="empty">
          No runs in this time range. A run is a job’s log files, or lines with a label or field such as run_id.{' '}
          <button class="link" onClick={() => navigate({ range: ALL_TIME })}>
            Search all time
          </button>
        </p>
      )}
      {charted.length > 0 && (
        <div class="run-curves">
          <Curves runs={charted.map(({ id, query }) => ({ name: id, query }))} />
        </div>
      )}
    </div>
  )
}

/** A choice among the values of `runs`, with their counts. */
function Filter({
  label,
  state,
  runs,
  value,
}: {
  label: string
  state: Signal<string>
  runs: Run[]
  value: (run: Run) => string
}) {
  const groups = new Map(groupRuns(runs, value))
  const names = [...new Set([...groups.keys(), state.value])].filter(Boolean)
  return (
    <label>
      {label}
      <select
        aria-label={label}
        value={state.value}
        onChange={(event) => (state.value = event.currentTarget.value)}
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

function RunTable({ runs, all, span }: { runs: Run[]; all: Run[]; span: TimeSpan }) {
  const openRun = useSignal('')
  const openCause = useSignal('')
  const maxRows = useSignal(PAGE_ROWS)

  const details = detailColumns(runs, span)
  const outcome: Column = { name: 'Outcome', value: (run) => STATUSES.indexOf(run.status), class: '' }
  const columns: Column[] = [{ name: 'Run', value: (run) => run.id, class: '' }, outcome, ...details]
  const sortedBy = columns.find(({ name }) => name === order.value.column) ?? outcome
  const sorted = sortRuns(runs, sortedBy.value, order.value.direction)

  const row = (run: Run) => <RunRow key={runKey(run)} run={run} all={all} details={details} opened={openRun} />
  const group = ([key, members]: [string, Run[]]) => {
    const isOpen = openCause.value === key
    const header = (
      <tr key={key} class="cause">
        <td colSpan={columns.length}>
          <button aria-expanded={isOpen} onClick={() => (openCause.value = isOpen ? '' : key)}>
            <Icon name={isOpen ? 'down' : 'right'} />
            <b class="count">{formatCount(members.length)}</b>
            <Outcome run={members[0]} text={members[0].signature} />
          </button>
        </td>
      </tr>
    )
    return isOpen ? [header, ...members.map(row)] : [header]
  }
  const isHarmless = ([, [run]]: [string, Run[]]) => Number(!PROBLEMS.includes(run.status))
  const rows = isGrouped.value
    ? groupRuns(sorted, causeKey)
        .sort((a, b) => isHarmless(a) - isHarmless(b))
        .flatMap(group)
    : sorted.map(row)

  return (
    <div class="run-list">
      <table aria-label="Runs">
        <thead>
          <tr>
            {columns.map((column) => (
              <Header column={column} direction={column === sortedBy ? order.value.direction : 0} />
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
        onClick={() => (order.value = { column: column.name, direction: -direction || 1 })}
      >
        {column.name.split(/(?<=_)/).map((word, i) => [i > 0 && <wbr />, word])}
      </button>
    </th>
  )
}

const Outcome = ({ run, text }: { run: Run; text: string }) => (
  <span title={text}>
    <b class={`run-status is-${run.status}`}>{run.status}</b>{' '}
    {run.category && <span class="run-category">{categoryName(run.category)}</span>} {text}
  </span>
)

function RunRow({
  run,
  all,
  details,
  opened,
}: {
  run: Run
  all: Run[]
  details: Column[]
  opened: Signal<string>
}) {
  const key = runKey(run)
  const ticked = view.value.charted
  const isOpen = opened.value === key
  const isTicked = ticked.includes(key)
  const toggle = () => (opened.value = isOpen ? '' : key)
  return (
    <>
      <tr class={isOpen ? 'open' : ''}>
        <td>
          <div class="run-name">
            <input
              type="checkbox"
              aria-label={`Chart ${run.id}`}
              title="Chart the loss and other numbers of this run"
              checked={isTicked}
              onChange={() => navigate({ charted: isTicked ? ticked.filter((k) => k !== key) : [...ticked, key] })}
            />
            <button class="link" aria-label={`Parts of ${run.id}`} aria-expanded={isOpen} onClick={toggle}>
              <Icon name={isOpen ? 'down' : 'right'} />
              {run.id}
            </button>
          </div>
        </td>
        <td class="outcome" onClick={() => getSelection()?.isCollapsed !== false && toggle()}>
          <div>
            <Outcome run={run} text={run.cause} />
          </div>
        </td>
        {details.map((column) => (
          <td class={column.class}>{column.value(run) == null ? '–' : (column.cell ?? column.value)(run)}</td>
        ))}
      </tr>
      {isOpen && (
        <tr class="diagnosis">
          <td colSpan={details.length + 2}>
            <Diagnosis id={run.id} by={run.by} baseline={findBaseline(run, all)} />
          </td>
        </tr>
      )}
    </>
  )
}
