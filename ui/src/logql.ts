/** Parses and edits LogQL queries. Every filter control works by rewriting the query text. */

import { parser } from '@grafana/lezer-logql'
import { signal } from '@preact/signals'

/** Selects all streams. Each stream gets a `service_name` label on ingestion, unless that is disabled. */
export const matchAllSelector = signal('{service_name=~".+"}')

export const LEVELS = ['critical', 'error', 'warn', 'info', 'debug', 'trace', 'unknown'] as const
export type Level = (typeof LEVELS)[number]

/** Normalizes a level name such as `ERR` or `fatal`. */
export function parseLevel(text: string | undefined): Level {
  const word = (text ?? '').toLowerCase()
  if (/^(crit|fatal|emerg|panic|alert)/.test(word)) return 'critical'
  if (word.startsWith('err')) return 'error'
  if (word.startsWith('warn')) return 'warn'
  if (/^(info|notice)/.test(word)) return 'info'
  if (word.startsWith('debug')) return 'debug'
  return word.startsWith('trace') ? 'trace' : 'unknown'
}

const LEVEL_ALIASES: Partial<Record<Level, string[]>> = { critical: ['critical', 'fatal'] }

/** A matcher or pipeline stage that can be removed from a query. */
export interface Filter {
  kind: 'label' | 'text' | 'field' | 'stage'
  text: string
  /** Plain-English prefix of `value`, such as "app is". Empty for complex filters. */
  description: string
  value: string
  from: number
  to: number
}

export interface ParsedQuery {
  isMetric: boolean
  /** Offsets of the stream selector. `end` is the offset at which its pipeline ends. */
  selector: { from: number; to: number }
  end: number
  filters: Filter[]
}

export const quote = (text: string) => JSON.stringify(text)

function unquote(text: string): string {
  if (text.startsWith('`')) return text.slice(1, -1)
  try {
    return JSON.parse(text)
  } catch {
    return text.slice(1, -1)
  }
}

const LINE_FILTER_NAMES: Record<string, string> = {
  '|=': 'contains',
  '!=': 'does not contain',
  '|~': 'matches',
  '!~': 'does not match',
  '|>': 'matches pattern',
  '!>': 'does not match pattern',
}
const MATCHER_NAMES: Record<string, string> = { '=': 'is', '!=': 'is not', '=~': 'is one of', '!~': 'is none of' }

/** Describes a simple filter in plain English. Other filters are returned verbatim in `value`. */
function describeFilter(text: string): { description: string; value: string } {
  const line = text.match(/^(\|=|!=|\|~|!~|\|>|!>)\s*(["`][^"`]*["`])$/)
  if (line) return { description: LINE_FILTER_NAMES[line[1]], value: unquote(line[2]) }
  const field = text.match(/^(\w+)\s*(=~|!~|!=|=)\s*("[^"]*")$/)
  if (field)
    return { description: `${field[1]} ${MATCHER_NAMES[field[2]]}`, value: unquote(field[3]).replace(/\|/g, ', ') }
  return { description: '', value: text }
}

export function parseQuery(query: string): ParsedQuery {
  const parsed: ParsedQuery = { isMetric: false, selector: { from: 0, to: 0 }, end: query.length, filters: [] }
  let inSelector = false
  parser.parse(query).iterate({
    enter(node) {
      const { name, from, to } = node
      const text = query.slice(from, to)
      if (name === 'MetricExpr') parsed.isMetric = true
      if (name === 'Selector') {
        parsed.selector = { from, to }
        inSelector = true
      } else if (name === 'Matcher' && inSelector) {
        if (text !== matchAllSelector.value.slice(1, -1))
          parsed.filters.push({ kind: 'label', text, ...describeFilter(text), from, to })
      } else if (name === 'LineFilter') {
        parsed.filters.push({ kind: 'text', text, ...describeFilter(text), from, to })
        return false
      } else if (name === 'PipelineStage' && text.startsWith('|') && !/^\|[=~>]/.test(text)) {
        const isFilter = node.node.getChild('LabelFilter') !== null
        const stage = text.replace(/^\|\s*/, '')
        parsed.filters.push({
          kind: isFilter ? 'field' : 'stage',
          text: stage,
          ...(isFilter ? describeFilter(stage) : { description: 'stage', value: stage }),
          from,
          to,
        })
        return false
      } else if (name === 'Range') parsed.end = from
      return undefined
    },
    leave(node) {
      if (node.name === 'Selector') inSelector = false
    },
  })
  return parsed
}

/** Converts a plain-text search to LogQL. Input that is already LogQL is only trimmed. */
export function toLogQL(input: string): string {
  const text = input.trim()
  if (!text) return matchAllSelector.value
  if (/^[{(]/.test(text) || /^[a-z_]+\s*((by|without)\s*\([^)]*\)\s*)?\(/.test(text)) return text
  // Smart case: uppercase letters or digits suggest a name or ID, and an exact match can use the index. Other
  // searches are case-insensitive.
  const isCaseSensitive = /[A-Z0-9]/.test(text)
  const escaped = text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&')
  return `${matchAllSelector.value} ${isCaseSensitive ? `|= ${quote(text)}` : `|~ ${quote(`(?i)${escaped}`)}`}`
}

function withMatchers(query: string, matchers: string[]): string {
  const { selector } = parseQuery(query)
  const text = matchers.length ? `{${matchers.join(', ')}}` : matchAllSelector.value
  return query.slice(0, selector.from) + text + query.slice(selector.to)
}

const labelMatchers = (query: string) => parseQuery(query).filters.filter((filter) => filter.kind === 'label')

export function removeFilter(query: string, filter: Filter): string {
  if (filter.kind === 'label') {
    return withMatchers(
      query,
      labelMatchers(query)
        .filter((m) => m.from !== filter.from)
        .map((m) => m.text),
    )
  }
  return `${query.slice(0, filter.from).trimEnd()} ${query.slice(filter.to).trimStart()}`.trim()
}

function appendStage(query: string, stage: string): string {
  const { end } = parseQuery(query)
  return `${query.slice(0, end).trimEnd()} ${stage} ${query.slice(end)}`.trim()
}

export interface Condition {
  name: string
  value: string
  /** Excludes entries with this value instead of selecting them. */
  exclude?: boolean
  /** True for a stream label, which goes in the selector. Other conditions go in the pipeline. */
  isLabel: boolean
  /** The parser that extracts the field. Unset for structured metadata. */
  parser?: string
}

/** Adds a condition to the query, replacing a conflicting condition on the same name. */
export function filterBy(query: string, { name, value, exclude, isLabel, parser }: Condition): string {
  const condition = `${name}${exclude ? '!=' : '='}${quote(value)}`
  const hasSameName = (text: string) => new RegExp(`^${name}\\s*(=|=~|!=|!~)\\s*["\`]`).test(text)
  if (isLabel) {
    const others = labelMatchers(query).filter((m) => !hasSameName(m.text) || (exclude && m.text.includes('!=')))
    return withMatchers(query, [...new Set([...others.map((m) => m.text), condition])])
  }
  const existing = parseQuery(query).filters.find(
    (f) => f.kind === 'field' && hasSameName(f.text) && !(exclude && f.text.includes('!=')),
  )
  const rest = existing ? removeFilter(query, existing) : query
  const hasParser = !parser || parseQuery(rest).filters.some((f) => f.kind === 'stage' && f.text.startsWith(parser))
  return appendStage(rest, `${hasParser ? '' : `| ${parser} `}| ${condition}`)
}

/** Filters by `level`, or removes the filter if the query already has it. */
export function toggleLevel(query: string, level: Level): string {
  const existing = parseQuery(query).filters.find((f) => f.kind === 'field' && f.text.startsWith('detected_level'))
  const aliases = LEVEL_ALIASES[level] ?? [level]
  const condition =
    aliases.length > 1 ? `detected_level=~${quote(aliases.join('|'))}` : `detected_level=${quote(level)}`
  const rest = existing ? removeFilter(query, existing) : query
  return existing?.text === condition ? rest : appendStage(rest, `| ${condition}`)
}

export function addPattern(query: string, pattern: string, exclude: boolean): string {
  const { selector } = parseQuery(query)
  const stage = `${exclude ? '!>' : '|>'} ${quote(pattern)}`
  return `${query.slice(0, selector.to)} ${stage}${query.slice(selector.to)}`
}

/** Returns a regular expression that matches the query's search terms, for highlighting. */
export function highlightPattern(query: string): RegExp | undefined {
  if (query === matchAllSelector.value) return undefined
  const parts = parseQuery(query).filters.flatMap((filter) => {
    const match = filter.kind === 'text' && filter.text.match(/^\|([=~])\s*(["`][\s\S]*["`])$/)
    if (!match) return []
    const text = unquote(match[2])
    if (!text) return []
    return [match[1] === '=' ? text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&') : text.replace(/^\(\?i\)/, '')]
  })
  if (!parts.length) return undefined
  try {
    return new RegExp(parts.join('|'), 'gi')
  } catch {
    return undefined
  }
}

/** Returns the log query inside a metric query. */
export const extractLogQuery = (query: string) => query.match(/\{[^}]*\}[^[]*/)?.[0].trim() ?? ''

export const extractSelector = (query: string) => {
  const { selector } = parseQuery(query)
  return query.slice(selector.from, selector.to) || matchAllSelector.value
}

/** Builds a selector from a stream's labels. */
export const streamSelector = (labels: Record<string, string>) =>
  `{${Object.entries(labels)
    .map(([name, value]) => `${name}=${quote(value)}`)
    .join(', ')}}`
