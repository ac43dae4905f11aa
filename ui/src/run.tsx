/** The page of one run: its diagnosis, executions, tasks, timeline, curves, ranks and nodes. */

import { queryLogs } from './api'
import { Curves } from './curves'
import {
  Findings,
  Progress,
  Ranks,
  type Report,
  Tasks,
  compare,
  rangeOfRuns,
  showRunLines,
  toNanos,
} from './diagnosis'
import { Executions } from './executions'
import { pageView } from './header'
import { formatCount } from './histogram'
import { ViewLink, WebLink } from './link'
import { useLoad } from './load'
import { LogText } from './logtext'
import { Outcome } from './outcome'
import { Failure, Pending, Warnings, useReport } from './report'
import type { RunList } from './runs'
import { RECENT } from './runlink'
import { findBaseline } from './runtable'
import { view } from './state'
import { quoteValue } from './terms'
import { formatAgo, formatDuration } from './time'
import { Timeline } from './timeline'

/** A run that has failed may be retried. */
const REFRESH_INTERVALS_MS: Record<string, number> = {
  running: 5000,
  waiting: 15_000,
  retrying: 15_000,
  diverged: 15_000,
  stalled: 15_000,
  lost: 60_000,
  stopped: 60_000,
  failed: 60_000,
}
const LAST_LINES = 10

export function RunPage() {
  const [, by = '', id = view.value.run] = view.value.run.match(/^([^=]*)=(.*)$/s) ?? []
  const { report, error, span } = useReport<Report>(
    'api/v1/runs/diagnosis',
    () => ({ run: id, by }),
    [id, by],
    ({ status }) => REFRESH_INTERVALS_MS[status] ?? 0,
  )
  // The address may have an alias.
  const name = report?.id ?? id
  return (
    <div class="run-page">
      <ViewLink change={pageView('runs')}>← All runs</ViewLink>
      <h2 class="run-title">
        {name} {report && !name.includes(report.job_name) && `${report.job_name} `}
        {report && <Outcome run={report} text="" />}
      </h2>
      {!report && error?.includes('there is no run') ? (
        <NotFound id={id} />
      ) : !report ? (
        <Pending name="This run" error={error} />
      ) : (
        <>
          <Actions report={report} />
          <PlatformState report={report} />
          <OtherTools report={report} />
          <Failure name="This run" error={error} isStale />
          <Warnings warnings={report.warnings} />
          <Findings report={report} span={span} />
          <Executions run={report} span={span} />
          {report.tasks.length > 0 && (
            <section>
              <h2>Tasks</h2>
              <Tasks report={report} span={span} />
            </section>
          )}
          {report.findings.every(({ recovered }) => recovered) && <LastLines report={report} />}
          <Timeline report={report} span={span} />
          <Nodes report={report} />
          {report.workers.length > 0 && (
            <section>
              <h2>Ranks</h2>
              <div class="table-scroll" tabIndex={0}>
                <Ranks report={report} span={span} />
              </div>
            </section>
          )}
          {/* Without a loss, the numbers in a log are more often line numbers than metrics. */}
          {(report.loss !== null || report.status === 'diverged') && (
            <Curves runs={[{ name, query: report.query }]} range={rangeOfRuns([report])} />
          )}
        </>
      )}
    </div>
  )
}

function NotFound({ id }: { id: string }) {
  return (
    <div role="alert">
      <p>
        No run that you may see has this ID or name in this time range. Its first lines may not have arrived yet, or
        it may be older. MLflow prints its ID and name only when a run ends.
      </p>
      <p class="run-actions">
        <ViewLink change={{ tab: 'lines', query: quoteValue(id), range: RECENT }}>
          Search the lines of the last 30 days for it
        </ViewLink>
      </p>
    </div>
  )
}

function OtherTools({ report: { id, links = {}, aliases: names = [] } }: { report: Report }) {
  const aliases = names.filter((name) => name !== id)
  if (!aliases.length && !Object.keys(links).length) return null
  return (
    <p class="run-actions">
      {Object.entries(links).map(([tool, url]) => (
        <WebLink url={url} name={tool} />
      ))}
      {aliases.length > 0 && <span class="muted">Also known as {aliases.join(', ')}</span>}
    </p>
  )
}

function PlatformState({ report: { platform } }: { report: Report }) {
  if (!platform)
    return (
      <p class="muted">
        This status is inferred from the log. With <code>skald push --exec</code> or the collector, the platform
        reports it.
      </p>
    )
  const { name, state, reason, message, exit_code, schedule } = platform
  const words = [state, reason, exit_code != null && `exit code ${exit_code}`].filter(Boolean).join(', ')
  return (
    <p class="run-actions">
      <span>
        <b>{name || 'Platform'}:</b> {words}
        {message && `. ${message}`}
      </span>
      {schedule && (
        <ViewLink
          title="List the runs of this schedule"
          change={{ ...pageView('runs'), runGroup: '', runStatus: '', runCategory: '', runSearch: schedule }}
        >
          Schedule {schedule}
        </ViewLink>
      )}
    </p>
  )
}

function LastLines({ report: { context_query: query, first, last } }: { report: Report }) {
  const { value: entries, error } = useLoad(
    (abort) =>
      queryLogs(
        { query, start: toNanos(first), end: toNanos(last) + 1n, limit: LAST_LINES, direction: 'backward' },
        abort,
      ),
    [query, last],
  )
  return (
    <section aria-label="Last lines">
      <h2>
        Last lines <span class="muted">{formatAgo(toNanos(last))}</span>
      </h2>
      <Failure error={error} />
      <pre class="last-lines" hidden={!!error}>
        {entries?.toReversed().map(({ line }) => (
          <div>
            <LogText text={line.trimEnd()} compact />
          </div>
        ))}
      </pre>
    </section>
  )
}

function Actions({ report }: { report: Report }) {
  const { runKey } = view.value
  const { report: list, error } = useReport<RunList>('api/v1/runs', () => ({ by: runKey }), [runKey])
  const baseline = list && findBaseline(report, list.runs)
  const settings = Object.entries(report.settings).map((pair) => pair.join('='))
  const facts = [
    report.progress?.position,
    report.service,
    report.duration_seconds && formatDuration(report.duration_seconds),
    ...settings.slice(0, 6),
  ]
  return (
    <div class="run-actions">
      {report.progress?.fraction != null && <Progress run={report} />}
      <span class="muted">{facts.filter(Boolean).join(' · ')}</span>
      <button class="link" onClick={() => showRunLines(report, report.context_query)}>
        Show all {formatCount(report.lines)} lines
      </button>
      {baseline && (
        <button
          class="link"
          onClick={() => compare(report, report.context_query, baseline.context_query, baseline)}
        >
          Compare with {baseline.id} ({baseline.status})
        </button>
      )}
      <Failure name="Runs to compare with" error={error} />
    </div>
  )
}

/** The nodes at fault come first. */
function Nodes({ report: { node, nodes, failed_nodes } }: { report: Report }) {
  const names = [...new Set([node, ...failed_nodes, ...nodes])].filter(Boolean)
  if (!names.length) return null
  return (
    <section>
      <h2>Nodes</h2>
      <ul class="nodes">
        {names.map((name) => (
          <li key={name}>
            <ViewLink
              title="List the runs on this node"
              change={{
                ...pageView('runs'),
                runGroup: '',
                runStatus: '',
                runCategory: '',
                runSearch: `node=${name}`,
              }}
            >
              {name}
            </ViewLink>
            {(name === node || failed_nodes.includes(name)) && (
              <span class="errors"> {name === node ? 'cause' : 'went down'}</span>
            )}
          </li>
        ))}
      </ul>
    </section>
  )
}
