/** Links from a line and from a search to the page of a run. */

import { type Entry, type QueryParams, request } from './api'
import { contextQuery } from './context'
import { type Run, runKey, runRange } from './diagnosis'
import { Icon } from './icons'
import { ViewLink } from './link'
import { useLoad } from './load'
import { Failure } from './report'
import { Outcome } from './outcome'
import { resolveRange } from './time'
import { translate } from './translation'

/** Where a run is looked for by its ID. `/runs/ID` does the same. */
export const RECENT = { from: 'now-30d', to: 'now' }

/** The ID of an MLflow run, a name that MLflow has made up, or the ID of a DAG run. */
const RUN_ID = /^([0-9a-f]{32}|[a-z]+-[a-z]+-\d{1,3}|\S+__\d{4}-\d\d-\d\dT\S+)$/

/** Returns nothing if there is no such run. */
const diagnose = (params: QueryParams, abort: AbortSignal): Promise<Run | undefined> =>
  request('api/v1/runs/diagnosis', params, { signal: abort }).then(
    (response) => response.json(),
    (error) => {
      if (!error.message.startsWith("invalid parameter 'run'")) throw error
    },
  )

function runPage(run: Run) {
  const range = runRange(run)
  // The server limits the length of a range.
  const isRecent = BigInt(range.from) > resolveRange(RECENT).start
  return { tab: 'runs' as const, run: runKey(run), range: isRecent ? { ...range, to: 'now' } : range }
}

/** A link to the run of `entry`, if it has one. */
export function RunOfLine({ entry }: { entry: Entry }) {
  const query = entry.isTailed ? '' : contextQuery(entry)
  const start = BigInt(entry.ts)
  const { value: run, error } = useLoad(
    async (abort) => (query ? diagnose({ query, start, end: start + 1n }, abort) : undefined),
    [query, entry.ts],
  )
  if (!run) return <Failure name="Run of this line" error={error} />
  return (
    <ViewLink class="" change={runPage(run)} title={run.cause}>
      <Icon name="right" />
      Run {run.id} ({run.status})
    </ViewLink>
  )
}

/** Names the run whose ID or alias `text` is, also if it is older than the time range of the search. */
export function RunOfSearch({ text }: { text: string }) {
  const {
    value: run,
    error,
    isLoading,
  } = useLoad(
    async (abort) => {
      if (!RUN_ID.test(text)) return undefined
      const span = resolveRange(RECENT)
      // Most such searches are for a trace. With the ID in the query, the indexes rule out a run.
      const { query } = await translate(text.includes(':') ? `"${text.split('/').at(-1)}"` : text, span)
      return diagnose({ query, ...span, run: text }, abort)
    },
    [text],
  )
  if (!run || isLoading) return <Failure name="Whether this names a run" error={error} />
  // A trace ID looks like that of an MLflow run, so the server also names a service that has merely logged it.
  const isNamed = [run.id, ...(run.aliases ?? [])].some((name) => name.includes(text))
  if (!isNamed && !run.platform && run.loss === null) return null
  return (
    <p class="alternative" role="status">
      This names the run <ViewLink change={runPage(run)}>{run.id}</ViewLink>: <Outcome run={run} text={run.cause} />
    </p>
  )
}
