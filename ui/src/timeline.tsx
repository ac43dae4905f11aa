/** The timeline of a run: how long each rank logged, and what happened when. */

import { queryLogs } from './api'
import { type Finding, type Report, STATES, formatMoment, showRunLines } from './diagnosis'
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

interface Moment {
  time: string
  text: string
  isFault?: boolean
}

const isFault = ({ kind, recovered }: Finding) => kind !== 'follow_up' && !recovered

async function loadEvents({ id, by }: Report, span: TimeSpan, abort: AbortSignal): Promise<Moment[]> {
  const query = `{__event__="run"} | json id, by_key="by", event | id=${quote(id)} | by_key=${quote(by)}`
  const entries = await queryLogs({ query, ...span, limit: MAX_MOMENTS, direction: 'backward' }, abort)
  return entries
    .filter(({ fields }) => Object.hasOwn(EVENTS, fields.event))
    .map(({ ts, fields }) => ({
      time: new Date(Number(ts.slice(0, -6))).toISOString(),
      text: EVENTS[fields.event],
    }))
}

export function Timeline({ report, span }: { report: Report; span: TimeSpan }) {
  const { value: events = [], error } = useLoad(
    (abort) => loadEvents(report, span, abort),
    [report.id, report.last],
  )
  const findings = report.findings.slice(0, MAX_MOMENTS)
  const moments: Moment[] = [
    { time: report.first, text: 'First line' },
    ...findings.map((finding) => ({
      time: finding.time,
      text: `${finding.worker && `${finding.worker}: `}${finding.message}${finding.recovered ? ' (recovered)' : ''}`,
      isFault: isFault(finding),
    })),
    ...events,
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
