/** The timeline of a run: how long each rank logged, and what happened when. */

import { queryLogs } from './api'
import { type Finding, type Report, STATES, formatMoment, showRunLines } from './diagnosis'
import { executionName } from './executions'
import { useLoad } from './load'
import { quote } from './logql'
import { Failure } from './report'
import type { TimeSpan } from './time'

const MAX_LANES = 16
const MAX_MOMENTS = 30
/** The events of the monitor that no line of the run tells. */
const EVENTS: Record<string, string> = {
  waiting: 'Waiting for its platform to start it',
  stalled: 'Skald reported it as stalled or lost',
  diverged: 'Skald reported it as diverged',
  interrupted: 'Restarted after a failure',
  resumed: 'Resumed',
}

interface RunEvent {
  event: string
  status: string
  cause: string
  execution?: string
  command_id?: string
  /** It is about one execution, and does not give the state of the run. */
  aside?: boolean
  incident?: string
  follow_up?: boolean
  /** The status of the incidents that it resolves. */
  corrects?: string
}

interface Moment {
  time: string
  text: string
  isFault?: boolean
}

const isFault = ({ kind, recovered }: Finding) => kind !== 'follow_up' && !recovered

async function loadEvents({ id, by }: Report, span: TimeSpan, abort: AbortSignal) {
  const notable = `"event":"(${Object.keys(EVENTS).join('|')})"|"incident":|"corrects":`
  const ofRun = `json e_id="id", e_by="by" | e_id=${quote(id)} | e_by=${quote(by)}`
  const query = `{__event__="run"} |~ ${quote(notable)} | ${ofRun}`
  const entries = await queryLogs({ query, ...span, limit: MAX_MOMENTS, direction: 'backward' }, abort)
  return entries.toReversed().map(({ ts, line }) => ({
    ...(JSON.parse(line) as RunEvent),
    time: new Date(Number(ts.slice(0, -6))).toISOString(),
  }))
}

/** Returns what `event` adds to the findings, if anything. `earlier` are the events before it. */
function describeEvent(event: RunEvent, earlier: RunEvent[], report: Report): string | undefined {
  const { status, cause, incident, corrects } = event
  const execution = report.executions?.find(({ id }) => id === event.execution)
  const name = execution ? executionName(execution) : event.command_id || 'an execution'
  const subject = event.aside || execution ? name : 'it'

  if (event.follow_up) return `Skald reported the cause${subject === 'it' ? '' : ` for ${name}`}: ${cause}`
  // The findings explain only the execution that decides the status.
  const isNew = incident && !earlier.some((other) => other.incident === incident)
  if (isNew && subject !== 'it') return `Skald reported ${name} as ${status}${cause && `: ${cause}`}`
  if (corrects) {
    const verb = status === 'succeeded' || status === 'stopped' ? 'has' : 'is'
    return `No longer ${corrects}: ${event.aside ? name : 'the run'} ${verb} ${status}`
  }
  return !event.aside && Object.hasOwn(EVENTS, event.event) ? EVENTS[event.event] : undefined
}

export function Timeline({ report, span }: { report: Report; span: TimeSpan }) {
  const { value: events = [], error } = useLoad(
    (abort) => loadEvents(report, span, abort),
    [report.id, report.last, report.status],
  )
  const findings = report.findings.slice(0, MAX_MOMENTS)
  const moments: Moment[] = [
    { time: report.first, text: 'First line' },
    ...findings.map((finding) => ({
      time: finding.time,
      text: `${finding.worker && `${finding.worker}: `}${finding.message}${finding.recovered ? ' (recovered)' : ''}`,
      isFault: isFault(finding),
    })),
    ...events.flatMap((event, index) => {
      const text = describeEvent(event, events.slice(0, index), report)
      return text ? [{ time: event.time, text }] : []
    }),
    { time: report.last, text: 'Last line' },
  ].sort((a, b) => Date.parse(a.time) - Date.parse(b.time))

  const first = Date.parse(report.first)
  const length = Date.parse(report.last) - first
  const position = (time: string) => `${Math.max(0, Math.min(100, (100 * (Date.parse(time) - first)) / length))}%`
  const workers = report.workers.length ? report.workers : [{ name: '', last: report.last, state: null }]
  const isAtFault = ({ state }: { state: string | null }) => Number(!!state && state !== 'follow_up')
  const lanes =
    workers.length > MAX_LANES
      ? workers.toSorted((a, b) => isAtFault(b) - isAtFault(a)).slice(0, MAX_LANES)
      : workers
  return (
    <section class="timeline" aria-label="Timeline">
      <h2>Timeline</h2>
      <Failure name="What the monitor reported" error={error} />
      {/* The lines of a file without timestamps all have about the same time. */}
      {length >= 1000 && (
        <div class="lanes" role="img" aria-label="How long each rank logged. The list below has the times.">
          {lanes.map(({ name, last }) => (
            <div key={name}>
              <span>{name || 'all lines'}</span>
              <div class="lane">
                {last && <i style={{ width: position(last) }} />}
                {findings
                  .filter(({ worker }) => worker === name || !worker || !name)
                  .map((finding) => (
                    <b
                      class={isFault(finding) ? 'fault' : ''}
                      title={`${STATES[finding.kind]}: ${finding.message}`}
                      style={{ left: position(finding.time) }}
                    />
                  ))}
              </div>
            </div>
          ))}
        </div>
      )}
      {workers.length > MAX_LANES && (
        <p class="muted">
          {MAX_LANES} of {workers.length} ranks are drawn, those at fault first.
        </p>
      )}
      {events.length >= MAX_MOMENTS && (
        <p class="muted">Only the last {MAX_MOMENTS} events of the monitor are listed.</p>
      )}
      <ol>
        {moments.map(({ time, text, isFault }) => (
          <li>
            <button
              class="link"
              title="Show the lines at this time"
              onClick={() => showRunLines(report, report.context_query, time)}
            >
              {formatMoment(time, span)}
            </button>
            <span class={isFault ? 'errors' : ''}>{text}</span>
          </li>
        ))}
      </ol>
    </section>
  )
}
