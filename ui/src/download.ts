/** Saves the whole answer of a query. The server streams it, and the browser writes it to a file as it comes. */

import { type Parameters, activeQueries, address, entries, request, tenant } from './api'
import type { Span } from './time'

export const FORMATS = [
  ['text', 'txt', 'As text'],
  ['json', 'jsonl', 'As JSON lines'],
  ['csv', 'csv', 'As CSV'],
  ['parquet', 'parquet', 'As Parquet'],
] as const
export type Format = (typeof FORMATS)[number][0]

/** The server is asked this often how far it is, in milliseconds. */
const LOOK_EVERY = 400

/** Ends when the server has sent everything. `progress` gets the number of lines so far. */
export async function download(query: string, span: Span, format: Format, progress: (count: number) => void) {
  const range = { query, start: span.start, end: span.end, direction: 'forward' as const }
  // What is wrong with the query is said here, not in a file.
  await entries({ ...range, limit: 1, cursor: '' })
  // By this the download is found among the queries that run.
  const tags = `download=${Math.random().toString(36).slice(2)}`
  const parameters = { ...range, format, tags }
  let failure: unknown
  if (!tenant.value) save(address('api/v1/entries', parameters).href, format)
  else fetchFile(parameters, format).catch((error) => (failure = error))
  while (true) {
    await new Promise((done) => setTimeout(done, LOOK_EVERY))
    if (failure) throw failure
    const running = (await activeQueries()).find((active) => active.tags === tags)
    if (!running) return
    progress(running.entries)
  }
}

/** Saves a file where the request has to name a tenant, which a link cannot do. */
async function fetchFile(parameters: Parameters, format: Format) {
  const file = URL.createObjectURL(await (await request('api/v1/entries', parameters)).blob())
  save(file, format)
  setTimeout(() => URL.revokeObjectURL(file), 60_000)
}

function save(address: string, format: Format) {
  const link = document.createElement('a')
  link.href = address
  link.download = `logs.${FORMATS.find(([name]) => name === format)![1]}`
  link.click()
}
