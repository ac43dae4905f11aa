/** Runs tab: activity, errors and restarts per job run, derived from logs so that deleted pods are included. */

import { useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import * as api from './api'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { extractSelector, filterBy, parseLevel } from './logql'
import { Sparkline } from './patterns'
import { navigate, query, refreshCount, utc, view } from './state'
import { SECOND, type TimeSpan, dateTimeParts, formatDuration, formatShort, niceStep, resolveRange } from './time'

const RUN_KEYS = ['run_id', 'experiment_id', 'job', 'pod']
const WORKER_KEYS = ['rank', 'pod']
/** Labels and metadata, as collectors name them, that identify a container instance. A restart changes them. */
const INSTANCE_KEYS = ['pod', 'container', 'filename', 'container_id', 'k8s_container_restart_count']

interface Run {
  id: string
  /** The service of the container instance that logged the most lines. */
  service: string
  first: number
  last: number
  lines: number
  errors: number
  restarts: number
  samples: [number, number][]
}

/** Maps each detected label and field to the parser that extracts it, or to '' if it needs none. */
type FieldParsers = Map<string, string>

async function detectFields(text: string, range: TimeSpan, abort: AbortSignal): Promise<FieldParsers> {
  const [labels, fields] = await Promise.all([
    api.detectedLabels(extractSelector(text), range.start, range.end, abort),
    api.detectedFields(text, range.start, range.end, abort),
  ])
  const fieldParsers: FieldParsers = new Map(fields.map(({ label, parsers }) => [label, parsers?.[0] ?? '']))
  for (const { label } of labels) fieldParsers.set(label, '')
  return fieldParsers
}

/** Restricts a query to lines that have the field `name`, adding any parsers needed for it and for `rank`. */
function requireField(text: string, name: string, fieldParsers: FieldParsers): string {
  const parsers = new Set(
    [name, 'rank']
      .map((field) => fieldParsers.get(field))
      .filter((parser) => parser && !text.includes(`| ${parser}`)),
  )
  const parserStages = [...parsers].map((parser) => ` | ${parser}`).join('')
  return `${text}${parserStages} | ${name}!="" | drop __error__, __error_details__`
}

/** Counts lines, errors and restarts for each value of `key`. */
async function loadRuns(
  text: string,
  key: string,
  range: TimeSpan,
  fieldParsers: FieldParsers,
  abort: AbortSignal,
): Promise<Run[]> {
  const step = niceStep(range, 120)
  const lines = requireField(text, key, fieldParsers)
  const end = range.end + BigInt(step) * SECOND
  const seconds = Number((range.end - range.start) / SECOND) || 1
  const groupBy = [...new Set([key, 'rank', 'service_name', ...INSTANCE_KEYS])].join(', ')
  const [counts, instances] = await Promise.all([
    api.queryRange(
      `sum by (${key}, detected_level) (count_over_time(${lines} [${step}s]))`,
      range.start,
      end,
      step,
      abort,
    ),
    api
      .queryInstant(`sum by (${groupBy}) (count_over_time(${lines} [${seconds}s]))`, range.end, abort)
      .catch(() => []),
  ])
  const runs = new Map<string, Run>()
  for (const { metric, values } of counts) {
    const id = metric[key]
    const run = runs.get(id) ?? {
      id,
      service: '',
      first: Infinity,
      last: 0,
      lines: 0,
      errors: 0,
      restarts: 0,
      samples: [],
    }
    runs.set(id, run)
    const isError = ['error', 'critical'].includes(parseLevel(metric.detected_level))
    for (const [time, count] of values) {
      if (!count) continue
      run.first = Math.min(run.first, time - step)
      run.last = Math.max(run.last, time)
      run.lines += count
      if (isError) run.errors += count
      run.samples.push([time - step / 2, count])
    }
  }
  // Every instance of a rank (or pod) after its first is a restart. A run reports the maximum over its ranks, so a
  // restart of all ranks counts once.
  const starts = new Map<string, number>()
  for (const [labels] of instances) {
    const run = runs.get(labels[key])
    const worker = `${labels[key]} ${labels.rank ?? labels.pod} ${labels.container}`
    if (!run) continue
    const previousStarts = starts.get(worker) ?? 0
    run.restarts = Math.max(run.restarts, previousStarts)
    run.service ||= labels.service_name ?? ''
    starts.set(worker, previousStarts + 1)
  }
  return [...runs.values()].filter(({ lines }) => lines)
}

export function Runs() {
  /** The grouping key that the user selected. Empty selects the first available one. */
  const selectedKey = useSignal('')
  const fieldParsers = useSignal<FieldParsers | undefined>(undefined)
  const runs = useSignal<Run[] | undefined>(undefined)
  const error = useSignal('')
  const expandedId = useSignal('')
  const text = query.value
  const { from, to } = view.value.range

  useEffect(() => {
    const abort = new AbortController()
    runs.value = undefined
    error.value = ''
    const range = resolveRange({ from, to })
    const search = async () => {
      const detected = await detectFields(text, range, abort.signal)
      fieldParsers.value = detected
      const key = resolveRunKey(detected, selectedKey.value)
      const loaded = key ? await loadRuns(text, key, range, detected, abort.signal) : []
      runs.value = loaded.sort((a, b) => b.last - a.last || b.errors - a.errors)
    }
    search().catch((cause) => {
      if (!api.isAbort(cause)) error.value = cause.message
    })
    return () => abort.abort()
  }, [text, selectedKey.value, from, to, refreshCount.value])

  const detected = fieldParsers.value ?? new Map()
  const key = resolveRunKey(detected, selectedKey.value)
  return (
    <div class="runs">
      <div class="group-by" role="radiogroup" aria-label="Group runs by">
        Group by{' '}
        {RUN_KEYS.filter((name) => detected.has(name)).map((name) => (
          <button key={name} role="radio" aria-checked={key === name} onClick={() => (selectedKey.value = name)}>
            {name}
          </button>
        ))}
      </div>
      {error.value && <p class="empty">{error.value}</p>}
      {!error.value && !runs.value && <p class="empty muted">Loading…</p>}
      {runs.value?.length === 0 && (
        <p class="empty">
          No runs in this time range. Logs need one of these labels or fields: {RUN_KEYS.join(', ')}.
        </p>
      )}
      {!!runs.value?.length && (
        <table>
          <thead>
            <tr>
              <th>{key}</th>
              <th class="service">Service</th>
              <th class="activity">Activity</th>
              <th class="number first">First seen</th>
              <th class="number">Last seen</th>
              <th class="number">Lines</th>
              <th class="number">Errors</th>
              <th class="number">Restarts</th>
            </tr>
          </thead>
          <tbody>
            {runs.value
              .slice(0, 300)
              .map((run) => [
                <RunRow
                  key={run.id}
                  text={text}
                  name={key}
                  fieldParsers={detected}
                  run={run}
                  isOpen={expandedId.value === run.id}
                  toggle={() => (expandedId.value = expandedId.value === run.id ? '' : run.id)}
                />,
                expandedId.value === run.id && (
                  <WorkerRows key={`${run.id} workers`} text={text} name={key} run={run} fieldParsers={detected} />
                ),
              ])}
          </tbody>
        </table>
      )}
    </div>
  )
}

/** Returns `selectedKey` if it was detected, and otherwise the first detected run key. */
const resolveRunKey = (fieldParsers: FieldParsers, selectedKey: string) =>
  fieldParsers.has(selectedKey) ? selectedKey : (RUN_KEYS.find((name) => fieldParsers.has(name)) ?? '')

interface RowProps {
  /** The query in which the run was found. */
  text: string
  /** The label or field that identifies the run. */
  name: string
  run: Run
  fieldParsers: FieldParsers
  isOpen?: boolean
  toggle?: () => void
}

const runCondition = ({ name, run, fieldParsers }: RowProps) => ({
  name,
  value: run.id,
  isLabel: false,
  parser: fieldParsers.get(name) || undefined,
})

function RunRow(props: RowProps) {
  const { run, isOpen, toggle } = props
  const range = resolveRange(view.value.range)
  const isLong = range.end - range.start > 20n * 3600n * SECOND
  const formatTime = (seconds: number) => {
    const timestamp = BigInt(Math.round(seconds)) * SECOND
    return isLong ? formatShort(timestamp, utc.value) : dateTimeParts(timestamp, utc.value).time.slice(0, 5)
  }
  const showLogs = (extraStages: string) =>
    navigate({ query: `${filterBy(props.text, runCondition(props))}${extraStages}`, tab: 'lines' })
  return (
    <tr class={toggle ? '' : 'subrow'}>
      <td>
        {toggle && (
          <button
            class="expander"
            aria-expanded={isOpen}
            aria-label={`Ranks or pods of ${run.id}`}
            onClick={toggle}
          >
            <Icon name={isOpen ? 'down' : 'right'} />
          </button>
        )}
        <button class="link" onClick={() => showLogs('')}>
          {toggle ? run.id : `${props.name} ${run.id}`}
        </button>
      </td>
      <td class="service">{toggle && run.service}</td>
      <td class="activity">
        <Sparkline samples={run.samples} range={range} />
      </td>
      <td class="number first">{formatTime(run.first)}</td>
      <td class="number" title={formatDuration(run.last - run.first)}>
        {formatTime(run.last)}
      </td>
      <td class="number">{formatCount(run.lines)}</td>
      <td class="number">
        {run.errors ? (
          <button class="errors" onClick={() => showLogs(' | detected_level=~"error|critical|fatal"')}>
            {formatCount(run.errors)}
          </button>
        ) : (
          '–'
        )}
      </td>
      <td class="number">{run.restarts || '–'}</td>
    </tr>
  )
}

/** One row for each rank or pod of a run. */
function WorkerRows(props: RowProps) {
  const { name, run, fieldParsers } = props
  const result = useSignal<[string, Run[]] | undefined>(undefined)
  const text = filterBy(props.text, runCondition(props))
  useEffect(() => {
    const abort = new AbortController()
    const loadWorkers = async (): Promise<[string, Run[]]> => {
      for (const workerKey of WORKER_KEYS.filter((key) => key !== name && fieldParsers.has(key))) {
        const workers = await loadRuns(text, workerKey, resolveRange(view.value.range), fieldParsers, abort.signal)
        if (workers.length)
          return [workerKey, workers.sort((a, b) => a.id.localeCompare(b.id, 'en', { numeric: true }))]
      }
      return ['', []]
    }
    loadWorkers()
      .then((workers) => (result.value = workers))
      .catch(() => {})
    return () => abort.abort()
  }, [run.id])
  if (!result.value)
    return (
      <tr class="subrow">
        <td colSpan={8} class="muted">
          Loading…
        </td>
      </tr>
    )
  const [workerKey, workers] = result.value
  return (
    <>
      {workers.map((worker) => (
        <RunRow key={worker.id} text={text} name={workerKey} run={worker} fieldParsers={fieldParsers} />
      ))}
    </>
  )
}
