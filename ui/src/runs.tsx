/** Runs tab: the runs of the time range and how they ended, from `/api/v1/runs`. */

import { useSignal } from '@preact/signals'
import { Curves } from './curves'
import { Diagnosis, ErrorCount, type Run, formatMoment, showRunLines, toNanos } from './diagnosis'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { Pending, Warnings, useReport } from './report'
import { navigate, view } from './state'
import { SECOND, formatDuration } from './time'

interface RunList {
  keys: string[]
  runs: Run[]
  warnings: string[]
}

const PROBLEMS = ['failed', 'diverged', 'stalled']
const urgency = ({ status }: Run) => (PROBLEMS.includes(status) ? 0 : status === 'running' ? 1 : 2)
const runKey = ({ by, id }: Run) => `${by}=${id}`

/** Returns the run of the same service to compare `run` with: a successful one if possible, and an earlier one. */
function findBaseline(run: Run, runs: Run[]): Run | undefined {
  const others = runs.filter((other) => other !== run && other.service === run.service)
  const distance = (other: Run) =>
    (other.status === 'succeeded' ? 0 : PROBLEMS.includes(other.status) ? 4 : 2) +
    Number(toNanos(other.first) > toNanos(run.first))
  return others.sort((a, b) => distance(a) - distance(b))[0]
}

export function Runs() {
  /** The key that the user chose. Empty lets the server detect it. */
  const by = useSignal('')
  const opened = useSignal('')
  const ticked = view.value.charted
  const { report, error, span } = useReport<RunList>('api/v1/runs', () => ({ by: by.value }), [by.value])
  if (!report) return <Pending error={error} />

  const { keys, runs, warnings } = report
  const charted = ticked.flatMap((key) => runs.filter((run) => runKey(run) === key))
  const row = (run: Run) => {
    const key = runKey(run)
    const isOpen = opened.value === key
    const isTicked = ticked.includes(key)
    const toggle = () => (opened.value = isOpen ? '' : key)
    return [
      <tr key={key} class={isOpen ? 'open' : ''}>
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
            <b class={`run-status is-${run.status}`}>{run.status}</b> <span title={run.cause}>{run.cause}</span>
          </div>
        </td>
        <td class="optional">{run.service}</td>
        <td class="number optional">{formatMoment(run.first, span)}</td>
        <td
          class="number optional"
          title={`Ran for ${formatDuration(Number(toNanos(run.last) - toNanos(run.first)) / Number(SECOND))}`}
        >
          {formatMoment(run.last, span)}
        </td>
        <td class="number optional">{run.ranks || '–'}</td>
        <td class="number optional">
          <button class="link" title="Show the lines" onClick={() => showRunLines(run, run.query)}>
            {formatCount(run.lines)}
          </button>
        </td>
        <td class="number optional">
          <ErrorCount run={run} query={run.context_query} errors={run.errors} />
        </td>
        <td class="number optional">{run.restarts || '–'}</td>
      </tr>,
      isOpen && (
        <tr key={`${key} diagnosis`} class="diagnosis">
          <td colSpan={9}>
            <Diagnosis id={run.id} by={run.by} baseline={findBaseline(run, runs)} />
          </td>
        </tr>
      ),
    ]
  }
  return (
    <div class="runs">
      {keys.length > 1 && (
        <div class="group-by" role="radiogroup" aria-label="Group runs by">
          Group by{' '}
          {['', ...keys].map((name) => (
            <button key={name} role="radio" aria-checked={by.value === name} onClick={() => (by.value = name)}>
              {name || 'automatic'}
            </button>
          ))}
        </div>
      )}
      <Warnings warnings={warnings} />
      {runs.length ? (
        <div class="run-list">
          <table aria-label="Runs">
            <thead>
              <tr>
                <th>Run</th>
                <th>Outcome</th>
                <th class="optional">Service</th>
                {['First seen', 'Last seen', 'Workers', 'Lines', 'Errors', 'Restarts'].map((name) => (
                  <th class="number optional">{name}</th>
                ))}
              </tr>
            </thead>
            <tbody>{[...runs].sort((a, b) => urgency(a) - urgency(b)).flatMap(row)}</tbody>
          </table>
        </div>
      ) : (
        <p class="empty">
          No runs in this time range. A run needs a label or field such as run_id, experiment_id, job or pod.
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
