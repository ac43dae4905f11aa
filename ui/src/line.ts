/** Makes lines readable: what is said comes first, then names and values. */

import type { Entry, Labels } from './api'
import { type Level, levelOf } from './logql'

export interface Reading {
  /** The text for people; empty if the line has only names and values. */
  message: string
  /** The other names and values, in the order of the line. */
  pairs: [string, string][]
  /** The parser of LogQL that finds the pairs. */
  parser?: 'json' | 'logfmt'
}

const MESSAGES = ['message', 'msg', 'event', 'log', 'text', 'body', 'error', 'err']
/** What the row shows already. */
const SHOWN = new Set(['level', 'lvl', 'severity', 'time', 'ts', 'timestamp', '@timestamp', 'levelname', 'asctime'])

/** Names nested values as the parser of LogQL does. */
function flatten(value: object, prefix: string, out: [string, string][]) {
  for (const [key, inner] of Object.entries(value)) {
    const name = prefix + key.replace(/\W/g, '_')
    if (inner !== null && typeof inner === 'object' && !Array.isArray(inner)) flatten(inner, `${name}_`, out)
    else out.push([name, typeof inner === 'string' ? inner : JSON.stringify(inner)])
  }
}

const LOGFMT = /([\w.\-/@]+)=("(?:[^"\\]|\\.)*"|[^\s"]*)(?:\s+|$)/y

function logfmt(line: string): [string, string][] | undefined {
  const pairs: [string, string][] = []
  LOGFMT.lastIndex = 0
  while (LOGFMT.lastIndex < line.length) {
    const found = LOGFMT.exec(line)
    if (!found) return undefined
    let value = found[2]
    if (value.startsWith('"')) {
      try {
        value = JSON.parse(value)
      } catch {
        value = value.slice(1, -1)
      }
    }
    pairs.push([found[1].replace(/\W/g, '_'), value])
    if (LOGFMT.lastIndex === 0) break
  }
  return pairs.length > 1 ? pairs : undefined
}

const readings = new WeakMap<Entry, Reading>()

export function read(entry: Entry): Reading {
  let reading = readings.get(entry)
  if (!reading) readings.set(entry, (reading = readText(entry.line)))
  return reading
}

export function readText(line: string): Reading {
  let pairs: [string, string][] | undefined
  let parser: Reading['parser']
  if (line.startsWith('{') && line.length < 100_000) {
    try {
      pairs = []
      flatten(JSON.parse(line), '', pairs)
      parser = 'json'
    } catch {
      pairs = undefined
    }
  } else if (/^[\w.\-/@]+=/.test(line) && line.length < 20_000) {
    pairs = logfmt(line)
    parser = pairs && 'logfmt'
  }
  if (!pairs) return { message: line.trimEnd(), pairs: [] }
  const said = MESSAGES.find((name) => pairs.some(([key, value]) => key === name && value !== ''))
  const message = pairs.find(([key]) => key === said)?.[1] ?? ''
  return { message, pairs: pairs.filter(([key]) => key !== said), parser }
}

/** Returns the pairs that stand behind the message in a row. */
export const shownPairs = ({ pairs }: Reading) => pairs.filter(([name]) => !SHOWN.has(name.toLowerCase()))

export const level = ({ stream, fields }: Entry): Level =>
  levelOf(fields.detected_level ?? stream.detected_level ?? stream.level ?? fields.level)

/** Returns a field of an entry, wherever it stands. */
export function field(entry: Entry, name: string): string {
  return entry.stream[name] ?? entry.fields[name] ?? read(entry).pairs.find(([key]) => key === name)?.[1] ?? ''
}

const SOURCES = [
  'app',
  'service_name',
  'service',
  'job',
  'container',
  'pod',
  'instance',
  'host',
  'rank',
  'filename',
]

/** Returns the label that tells these entries apart best, to name their source. */
export function sourceLabel(entries: Entry[]): string {
  let first = ''
  for (const name of SOURCES) {
    const values = new Set<string>()
    for (const { stream } of entries) {
      if (stream[name]) values.add(stream[name])
      if (values.size > 1) return name
    }
    if (values.size && !first) first = name
  }
  return first || 'service_name'
}

/** Names that tie together lines of different services, such as the id of a trace or of a run. */
const THREADS = /^(trace_?id|traceid|request_?id|correlation_?id|run_?id|experiment_?id|job_?id|session_?id)$/i

export interface Thread {
  name: string
  value: string
  parser?: string
}

export function threads(entry: Entry): Thread[] {
  const { pairs, parser } = read(entry)
  const of = (all: Labels) => Object.entries(all).map(([name, value]) => ({ name, value }))
  const found: Thread[] = [
    ...of(entry.fields),
    ...of(entry.stream),
    ...pairs.map(([name, value]) => ({ name, value, parser })),
  ]
  const known = new Set<string>()
  return found.filter(({ name, value }) => THREADS.test(name) && value && !known.has(value) && known.add(value))
}
