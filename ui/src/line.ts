/** Parses JSON and logfmt lines into a message and key-value pairs for display. */

import type { Entry, Labels } from './api'
import { type Level, parseLevel } from './logql'

export interface ParsedLine {
  /** The human-readable message. Empty if the line has only key-value pairs. */
  message: string
  /** The remaining pairs, in their original order. */
  pairs: [string, string][]
  /** The LogQL parser that extracts `pairs`. */
  parser?: 'json' | 'logfmt'
}

const MESSAGE_KEYS = ['message', 'msg', 'event', 'log', 'text', 'body', 'error', 'err']
/** Keys that a row omits because it already shows the level and timestamp. */
const REDUNDANT_KEYS = new Set([
  'level',
  'lvl',
  'severity',
  'time',
  'ts',
  'timestamp',
  '@timestamp',
  'levelname',
  'asctime',
])

/** Flattens nested objects, joining keys with `_` like the LogQL `json` parser. */
function flatten(value: object, prefix: string, out: [string, string][]) {
  for (const [key, child] of Object.entries(value)) {
    const name = prefix + key.replace(/\W/g, '_')
    if (child !== null && typeof child === 'object' && !Array.isArray(child)) flatten(child, `${name}_`, out)
    else out.push([name, typeof child === 'string' ? child : JSON.stringify(child)])
  }
}

const LOGFMT_PAIR = /([\w.\-/@]+)=("(?:[^"\\]|\\.)*"|[^\s"]*)(?:\s+|$)/y

function parseLogfmt(line: string): [string, string][] | undefined {
  const pairs: [string, string][] = []
  LOGFMT_PAIR.lastIndex = 0
  while (LOGFMT_PAIR.lastIndex < line.length) {
    const match = LOGFMT_PAIR.exec(line)
    if (!match) return undefined
    let value = match[2]
    if (value.startsWith('"')) {
      try {
        value = JSON.parse(value)
      } catch {
        value = value.slice(1, -1)
      }
    }
    pairs.push([match[1].replace(/\W/g, '_'), value])
    if (LOGFMT_PAIR.lastIndex === 0) break
  }
  return pairs.length > 1 ? pairs : undefined
}

const cache = new WeakMap<Entry, ParsedLine>()

export function parseEntry(entry: Entry): ParsedLine {
  let parsed = cache.get(entry)
  if (!parsed) cache.set(entry, (parsed = parseLine(entry.line)))
  return parsed
}

export function parseLine(line: string): ParsedLine {
  let pairs: [string, string][] | undefined
  let parser: ParsedLine['parser']
  if (line.startsWith('{') && line.length < 100_000) {
    try {
      pairs = []
      flatten(JSON.parse(line), '', pairs)
      parser = 'json'
    } catch {
      pairs = undefined
    }
  } else if (/^[\w.\-/@]+=/.test(line) && line.length < 20_000) {
    pairs = parseLogfmt(line)
    parser = pairs && 'logfmt'
  }
  if (!pairs) return { message: line.trimEnd(), pairs: [] }
  const messageKey = MESSAGE_KEYS.find((name) => pairs.some(([key, value]) => key === name && value !== ''))
  const message = pairs.find(([key]) => key === messageKey)?.[1] ?? ''
  return { message, pairs: pairs.filter(([key]) => key !== messageKey), parser }
}

/** Returns the pairs that a row displays after the message. */
export const visiblePairs = ({ pairs }: ParsedLine) =>
  pairs.filter(([name]) => !REDUNDANT_KEYS.has(name.toLowerCase()))

export const entryLevel = ({ stream, fields }: Entry): Level =>
  parseLevel(fields.detected_level ?? stream.detected_level ?? stream.level ?? fields.level)

/** Looks up `name` in the entry's labels, then its fields, then its parsed line. Returns '' if it is missing. */
export function fieldValue(entry: Entry, name: string): string {
  return (
    entry.stream[name] ?? entry.fields[name] ?? parseEntry(entry).pairs.find(([key]) => key === name)?.[1] ?? ''
  )
}

const SOURCE_LABELS = [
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

/** Picks the label for the source column: the first candidate with several values, else the first one present. */
export function sourceLabel(entries: Entry[]): string {
  let fallback = ''
  for (const name of SOURCE_LABELS) {
    const values = new Set<string>()
    for (const { stream } of entries) {
      if (stream[name]) values.add(stream[name])
      if (values.size > 1) return name
    }
    if (values.size && !fallback) fallback = name
  }
  return fallback || 'service_name'
}

/** Matches keys that correlate lines across services, such as trace IDs and run IDs. */
const CORRELATION_KEY =
  /^(trace_?id|traceid|request_?id|correlation_?id|run_?id|experiment_?id|job_?id|session_?id)$/i

export interface CorrelationId {
  name: string
  value: string
  parser?: string
}

export function correlationIds(entry: Entry): CorrelationId[] {
  const { pairs, parser } = parseEntry(entry)
  const toIds = (labels: Labels) => Object.entries(labels).map(([name, value]) => ({ name, value }))
  const candidates: CorrelationId[] = [
    ...toIds(entry.fields),
    ...toIds(entry.stream),
    ...pairs.map(([name, value]) => ({ name, value, parser })),
  ]
  const seen = new Set<string>()
  return candidates.filter(
    ({ name, value }) => CORRELATION_KEY.test(name) && value && !seen.has(value) && seen.add(value),
  )
}
