/** The diagnosis of one run, from `/api/v1/runs/diagnosis`: its cause, its follow-up errors, and its tasks or ranks. */

import { rfc3339ToNanos } from './api'
import { formatCount } from './histogram'
import { StackTrace } from './stacktrace'
import { navigate, utc } from './state'
import { type TimeSpan, formatDuration, formatTimeInput, needsDate } from './time'
import type { View } from './view'

export interface Run {
  id: string
  by: string
  service: string
  status: string
  /** Absent if the status is inferred from the log. */
  platform?: Platform
  /** The task in which the cause occurred. */
  task?: string
  /** Absent if it has only one execution. */
  total_executions?: number
  /** Oldest first. If they are many, only those with a problem and the newest. */
  executions?: Execution[]
  /** Its IDs and names in other tools. */
  aliases?: string[]
  /** Its pages in other tools, by their names. */
  links?: Record<string, string>
  cause: string
  category: string | null
  confidence: 'high' | 'medium' | 'low' | null
  verdict: 'retry' | 'retry_elsewhere' | 'fix_first' | 'unknown' | null
  advice: string
  link: string
  seen?: { times: number; first: string }
  signature: string
  node: string
  nodes: string[]
  failed_nodes: string[]
  owner: string
  job_name: string
  gpus: number
  gpu_hours: number
  lost_gpu_hours: number
  files: string[]
  duration_seconds: number | null
  loss: number | null
  progress?: { position: string; fraction: number | null; seconds_left: number | null }
  settings: Record<string, string>
  first: string
  last: string
  lines: number
  errors: number
  restarts: number
  ranks: number
  query: string
  context_query: string
}

export interface Execution {
  id: string
  name: string
  job: string
  /** Empty for an attempt of a platform's job. */
  command_id: string
  attempt: number
  status: string
  cause: string
  category: string | null
  exit_code: number | null
  is_retried: boolean
  first: string
  last: string
  query: string
}

export interface Platform {
  name: string
  state: string
  reason: string
  message: string
  exit_code: number | null
  needs_action: boolean
  schedule: string
}

export const STATES = {
  error: 'failed first',
  unexplained: 'exited',
  killed: 'killed',
  silent: 'went silent',
  nan: 'NaN first',
  follow_up: 'follow-up',
}

export interface Finding {
  kind: keyof typeof STATES
  worker: string
  time: string
  message: string
  text: string
  recovered: boolean
}

export interface Worker {
  name: string
  host: string
  state: Finding['kind'] | null
  step: number | null
  last: string | null
  lines: number
  errors: number
  query: string
  others_query: string
}

export interface Task {
  name: string
  cause: string
  query: string
  /** Oldest first. The last one has the result. */
  tries: { number: number; status: string; reason: string; first: string; last: string }[]
}

export interface Report extends Run {
  findings: Finding[]
  workers: Worker[]
  tasks: Task[]
  warnings: string[]
}

/** What a status means if there is no finding to show. */
const EXPLANATIONS: Record<string, string> = {
  running: 'The run is still logging, and has no error that it did not recover from.',
  succeeded: 'The run completed.',
  stopped: 'The run no longer logs, and no line says whether it completed or failed.',
}

export const toNanos = (time: string) => BigInt(rfc3339ToNanos(time))

export const formatMoment = (time: string, span: TimeSpan) =>
  formatTimeInput(toNanos(time), utc.value).slice(needsDate(span, utc.value) ? 0 : 11)

export const formatHours = (hours: number) => (hours < 100 ? hours.toFixed(2) : formatCount(Math.round(hours)))

export const runRange = (run: Run) => ({ from: String(toNanos(run.first)), to: String(toNanos(run.last) + 1n) })

/** Returns the range of all lines of `runs`, including those to come. */
export function rangeOfRuns(runs: Run[]) {
  const ranges = runs.map(runRange)
  const to = runs.some(({ status }) => status === 'running')
    ? 'now'
    : ranges
        .map(({ to }) => to)
        .sort()
        .at(-1)!
  return { from: ranges.map(({ from }) => from).sort()[0], to }
}

export const runKey = ({ by, id }: Run) => `${by}=${id}`

/** Returns the view of the lines in the order in which the run wrote them, scrolled to the one at `time`. */
export const linesView = (run: Run, query: string, time?: string): Partial<View> => ({
  tab: 'lines',
  query,
  range: runRange(run),
  order: 'oldest',
  marks: 'off',
  at: time ? String(toNanos(time)) : '',
})

export const showRunLines = (run: Run, query: string, time?: string) => navigate(linesView(run, query, time))

export function compare(run: Run, query: string, baseline: string, baselineRun = run) {
  const { from: baselineFrom, to: baselineTo } = runRange(baselineRun)
  navigate({ tab: 'compare', query, range: runRange(run), baseline, baselineFrom, baselineTo })
}

export function ErrorCount({ run, query, errors }: { run: Run; query: string; errors: number }) {
  const show = () => showRunLines(run, `${query} | detected_level=~"error|critical|fatal"`)
  return errors ? (
    <button class="errors" title="Show the error lines" onClick={show}>
      {formatCount(errors)}
    </button>
  ) : (
    <>–</>
  )
}

export function Progress({ run: { progress, last } }: { run: Run }) {
  if (!progress) return null
  const { position, fraction, seconds_left } = progress
  const isOverdue = (Date.now() - Date.parse(last)) / 1000 > Math.max(60, seconds_left ?? 0)
  return (
    <span class="run-progress" title={position}>
      {fraction !== null && <progress aria-label="Progress" value={fraction} />}
      {fraction === null ? position : `${Math.floor(100 * fraction)}%`}
      {!!seconds_left && (isOverdue ? ', overdue' : `, ${formatDuration(seconds_left)} left`)}
    </span>
  )
}

const VERDICTS = {
  retry: 'Retry.',
  retry_elsewhere: 'Retry on another node.',
  fix_first: 'Fix it before you retry.',
  unknown: 'The logs do not tell whether a retry would help.',
}

/** What to do, where the cause occurred, how sure it is, and what the scheduler says. */
function Circumstances({ run }: { run: Run }) {
  const lost = run.lost_gpu_hours ? `, ${formatHours(run.lost_gpu_hours)} of them lost` : ''
  const sentences = [
    run.node && `The cause occurred on ${run.node}.`,
    run.confidence &&
      run.confidence !== 'high' &&
      `No line states both the cause and its category, so the confidence is ${run.confidence}.`,
    run.seen && `Seen ${run.seen.times} times, first on ${run.seen.first.slice(0, 10)}.`,
    run.owner && `Job ${run.job_name} of ${run.owner}.`,
    run.failed_nodes.length && `It was requeued after a failure of ${run.failed_nodes.join(', ')}.`,
    run.gpus && `${formatHours(run.gpu_hours)} GPU hours${lost}.`,
  ].filter(Boolean)
  return (
    <>
      {run.verdict && (
        <p class="verdict">
          <b>{VERDICTS[run.verdict]}</b> {run.advice}{' '}
          {run.link && (
            <a href={run.link} rel="noreferrer">
              More about this failure
            </a>
          )}
        </p>
      )}
      {sentences.length > 0 && <p class="muted">{sentences.join(' ')}</p>}
    </>
  )
}

const hasOthers = ({ workers }: Report) => workers.filter(({ lines }) => lines).length > 1

export function Findings({ report, span }: { report: Report; span: TimeSpan }) {
  const { findings, workers } = report
  const causes = findings.filter(({ kind, recovered }) => kind !== 'follow_up' && !recovered)
  const followUps = findings.filter(({ kind }) => kind === 'follow_up')
  const describe = ({ worker, message, time }: Finding) => (
    <>
      {worker && <b>{worker}: </b>}
      {message} <span class="muted">at {formatMoment(time, span)}</span>
    </>
  )
  const explain = (finding: Finding) => {
    const worker = workers.find(({ name, lines }) => name === finding.worker && lines)
    return (
      <article class={`finding${finding.recovered ? ' recovered' : ''}`}>
        <h3>
          {finding === causes[0] && !finding.worker && report.task && <b>{report.task}: </b>}
          {finding.recovered && 'Recovered from '}
          {finding.kind === 'unexplained' && !finding.recovered && 'Cause unknown: '}
          {describe(finding)}
        </h3>
        {finding === causes[0] && <Circumstances run={report} />}
        {!finding.message.endsWith(finding.text) && <StackTrace text={finding.text} />}
        <p class="run-actions">
          <button class="link" onClick={() => showRunLines(report, report.context_query, finding.time)}>
            Show in the run’s lines
          </button>
          {worker && hasOthers(report) && (
            <button class="link" onClick={() => compare(report, worker.query, worker.others_query)}>
              Compare {worker.name} with the others
            </button>
          )}
        </p>
      </article>
    )
  }
  return (
    <section class="findings" aria-label={`Diagnosis of ${report.id}`}>
      {findings.every(({ recovered }) => recovered) && <p>{EXPLANATIONS[report.status]}</p>}
      {causes.map(explain)}
      {!causes.length && <Circumstances run={report} />}
      {followUps.length > 0 && (
        <div class="follow-ups">
          <h3>Follow-up errors</h3>
          {followUps.map((finding) => (
            <details>
              <summary>{describe(finding)}</summary>
              <pre>{finding.text}</pre>
            </details>
          ))}
        </div>
      )}
      {findings.filter(({ recovered }) => recovered).map(explain)}
    </section>
  )
}

export function Tasks({ report, span }: { report: Report; span: TimeSpan }) {
  const describe = ({ number, status, reason, first, last }: Task['tries'][number]) => (
    <div>
      <span class="muted">Try {number}</span> <b class={`run-status is-${status}`}>{status}</b>
      {reason && `${reason} `}
      <span class="muted">
        {formatMoment(first, span)}, {formatDuration((Date.parse(last) - Date.parse(first)) / 1000)}
      </span>
    </div>
  )
  return (
    <ul class="tasks" aria-label={`Tasks of ${report.id}`}>
      {report.tasks.map(({ name, cause, query, tries }) => (
        <li key={name}>
          <button class="link" title="Show the lines of this task" onClick={() => showRunLines(report, query)}>
            {name}
          </button>
          <div>
            {tries.map(describe)}
            {cause}
          </div>
        </li>
      ))}
    </ul>
  )
}

export function Ranks({ report, span }: { report: Report; span: TimeSpan }) {
  return (
    <table aria-label={`Ranks of ${report.id}`}>
      <thead>
        <tr>
          <th>Rank</th>
          <th>State</th>
          <th class="optional">Host</th>
          <th class="number">Step</th>
          {['Last line', 'Lines', 'Error lines', 'Other ranks'].map((name) => (
            <th class="number optional">{name}</th>
          ))}
        </tr>
      </thead>
      <tbody>
        {report.workers.map((worker) => (
          <tr key={worker.name}>
            <td>
              <button class="link" onClick={() => showRunLines(report, worker.query)}>
                {worker.name}
              </button>
            </td>
            <td class={worker.state && worker.state !== 'follow_up' ? 'errors' : 'muted'}>
              {worker.state ? STATES[worker.state] : '–'}
            </td>
            <td class="optional">{worker.host}</td>
            <td class="number">{worker.step ?? '–'}</td>
            <td class="number optional">{worker.last ? formatMoment(worker.last, span) : '–'}</td>
            <td class="number optional">{formatCount(worker.lines)}</td>
            <td class="number optional">
              <ErrorCount run={report} query={worker.query} errors={worker.errors} />
            </td>
            <td class="number optional">
              {hasOthers(report) && worker.lines > 0 && (
                <button class="link" onClick={() => compare(report, worker.query, worker.others_query)}>
                  Compare
                </button>
              )}
            </td>
          </tr>
        ))}
      </tbody>
    </table>
  )
}
