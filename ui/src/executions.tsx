/** The executions of a run that has several, each with its own status and cause. */

import { useSignal } from '@preact/signals'
import { type Execution, type Run, formatMoment, linesView, runRange, toNanos } from './diagnosis'
import { formatCount } from './histogram'
import { ViewLink } from './link'
import { Outcome } from './outcome'
import { STATUSES } from './runtable'
import { type TimeSpan, formatDuration } from './time'

/** The rows of a long sweep must not push the rest of the page out of reach. */
const FOLDED_ROWS = 20

const hasProblem = ({ status }: Execution) => STATUSES.indexOf(status) <= STATUSES.indexOf('lost')

export function executionName({ name, job, command_id, attempt }: Execution): string {
  const identity = command_id || `job ${job}`
  return `${name} ${identity}${attempt ? `, attempt ${attempt + 1}` : ''}`.trim()
}

/** Returns words such as `3 executions, 2 with a problem`. */
export function countExecutions({ total_executions: total = 0, executions = [] }: Run): string {
  const problems = executions.filter(hasProblem).length
  // The server lists the problems first, after the execution that decides the status.
  const mayHaveMore = executions.length < total && problems >= executions.length - 1
  const count = `${formatCount(total)} executions`
  return problems ? `${count}, ${mayHaveMore ? 'at least ' : ''}${formatCount(problems)} with a problem` : count
}

/** Lines can lie outside the reported times of their execution, so only others with the same query bound them. */
function lineRange(run: Run, own: Execution) {
  const all = run.executions ?? []
  const sharesLines = (other: Execution) => other.query === own.query && !other.command_id === !own.command_id
  const position = all.indexOf(own)
  const next = all
    .slice(position + 1)
    .find((other) => sharesLines(other) && toNanos(other.first) > toNanos(own.last))
  // An execution without lines can begin after the last line of the run.
  const { from, to } = runRange(toNanos(own.last) > toNanos(run.last) ? { ...run, last: own.last } : run)
  return {
    from: all.slice(0, position).some(sharesLines) ? String(toNanos(own.first)) : from,
    to: next ? String(toNanos(next.first)) : to,
  }
}

/** Returns the first problems and the newest of the others, oldest first. */
function fold(executions: Execution[]): Execution[] {
  const others = executions.filter((execution) => !hasProblem(execution)).reverse()
  const kept = new Set([...executions.filter(hasProblem), ...others].slice(0, FOLDED_ROWS))
  return executions.filter((execution) => kept.has(execution))
}

export function Executions({ run, span }: { run: Run; span: TimeSpan }) {
  const isUnfolded = useSignal(false)
  const { total_executions: total = 0, executions = [] } = run
  if (!total) return null

  const shown = isUnfolded.value ? executions : fold(executions)
  return (
    <section aria-label="Executions">
      <h2>{countExecutions(run)}</h2>
      <ul class="tasks executions">
        {shown.map((execution) => (
          <Row key={execution.id} run={run} execution={execution} span={span} />
        ))}
      </ul>
      {shown.length < total && (
        <p class="run-actions">
          <span class="muted">
            {formatCount(shown.length)} of {formatCount(total)} are shown: those with a problem first, then the
            newest.
          </span>
          {shown.length < executions.length && (
            <button type="button" class="link" onClick={() => (isUnfolded.value = true)}>
              Show {formatCount(executions.length - shown.length)} more
            </button>
          )}
        </p>
      )}
    </section>
  )
}

function Row({ run, execution, span }: { run: Run; execution: Execution; span: TimeSpan }) {
  const { first, last, exit_code, is_retried, cause, query } = execution
  const seconds = (Date.parse(last) - Date.parse(first)) / 1000
  // One that goes on reports only every few minutes, so `last` does not give its duration.
  const isOpen = ['waiting', 'running', 'stalled', 'lost'].includes(execution.status) && exit_code === null
  const facts = [
    `${isOpen ? 'since ' : ''}${formatMoment(first, span)}`,
    !isOpen && formatDuration(seconds),
    exit_code !== null && `exit code ${exit_code}`,
    is_retried && 'retried',
  ]
  return (
    <li>
      <ViewLink
        title="Show the lines of this execution"
        change={{ ...linesView(run, query), range: lineRange(run, execution) }}
      >
        {executionName(execution)}
      </ViewLink>
      <div>
        <Outcome run={execution} text="" />
        <span class="muted facts">{facts.filter(Boolean).join(' · ')}</span>
        {cause && <div>{cause}</div>}
      </div>
    </li>
  )
}
