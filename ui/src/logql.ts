/** Reads and changes queries, so that clicks and text are two ways to say the same. */

import { parser } from '@grafana/lezer-logql'
import { signal } from '@preact/signals'

/** Matches every stream: each gets a service name when it is pushed, unless the configuration turns that off. */
export const everything = signal('{service_name=~".+"}')

export const LEVELS = ['critical', 'error', 'warn', 'info', 'debug', 'trace', 'unknown'] as const
export type Level = (typeof LEVELS)[number]

/** Returns the level that a word stands for. */
export function levelOf(text: string | undefined): Level {
  const word = (text ?? '').toLowerCase()
  if (/^(crit|fatal|emerg|panic|alert)/.test(word)) return 'critical'
  if (word.startsWith('err')) return 'error'
  if (word.startsWith('warn')) return 'warn'
  if (/^(info|notice)/.test(word)) return 'info'
  if (word.startsWith('debug')) return 'debug'
  return word.startsWith('trace') ? 'trace' : 'unknown'
}

const LEVEL_WORDS: Partial<Record<Level, string[]>> = { critical: ['critical', 'fatal'] }

/** A part of a query that can be taken out. */
export interface Filter {
  kind: 'label' | 'text' | 'field' | 'stage'
  text: string
  /** What it says, for people who do not know LogQL. */
  words: string
  value: string
  from: number
  to: number
}

export interface Parsed {
  isMetric: boolean
  /** The selector, and where the pipeline behind it ends. */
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

const COMPARISONS: Record<string, string> = {
  '|=': 'contains',
  '!=': 'without',
  '|~': 'matches',
  '!~': 'does not match',
  '|>': 'like',
  '!>': 'not like',
}
const OPERATORS: Record<string, string> = { '=': 'is', '!=': 'is not', '=~': 'is one of', '!~': 'is none of' }

/** Says in words what a filter does, where that is simple. */
function inWords(text: string): { words: string; value: string } {
  const line = text.match(/^(\|=|!=|\|~|!~|\|>|!>)\s*(["`][^"`]*["`])$/)
  if (line) return { words: COMPARISONS[line[1]], value: unquote(line[2]) }
  const field = text.match(/^(\w+)\s*(=~|!~|!=|=)\s*("[^"]*")$/)
  if (field) return { words: `${field[1]} ${OPERATORS[field[2]]}`, value: unquote(field[3]).replace(/\|/g, ', ') }
  return { words: '', value: text }
}

export function parse(query: string): Parsed {
  const parsed: Parsed = { isMetric: false, selector: { from: 0, to: 0 }, end: query.length, filters: [] }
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
        if (text !== everything.value.slice(1, -1))
          parsed.filters.push({ kind: 'label', text, ...inWords(text), from, to })
      } else if (name === 'LineFilter') {
        parsed.filters.push({ kind: 'text', text, ...inWords(text), from, to })
        return false
      } else if (name === 'PipelineStage' && text.startsWith('|') && !/^\|[=~>]/.test(text)) {
        const isFilter = node.node.getChild('LabelFilter') !== null
        const rest = text.replace(/^\|\s*/, '')
        parsed.filters.push({
          kind: isFilter ? 'field' : 'stage',
          text: rest,
          ...(isFilter ? inWords(rest) : { words: 'read as', value: rest }),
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

/** Returns the query that somebody means who typed words, or the text itself if it is LogQL. */
export function meant(typed: string): string {
  const text = typed.trim()
  if (!text) return everything.value
  if (/^[{(]/.test(text) || /^[a-z_]+\s*((by|without)\s*\([^)]*\)\s*)?\(/.test(text)) return text
  // Capitals and digits are meant as they are, as in names and ids, which the index finds. Other words match in any case.
  const isExact = /[A-Z0-9]/.test(text)
  const escaped = text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&')
  return `${everything.value} ${isExact ? `|= ${quote(text)}` : `|~ ${quote(`(?i)${escaped}`)}`}`
}

function withMatchers(query: string, matchers: string[]): string {
  const { selector } = parse(query)
  const text = matchers.length ? `{${matchers.join(', ')}}` : everything.value
  return query.slice(0, selector.from) + text + query.slice(selector.to)
}

const matchersOf = (query: string) => parse(query).filters.filter((filter) => filter.kind === 'label')

export function remove(query: string, filter: Filter): string {
  if (filter.kind === 'label') {
    return withMatchers(
      query,
      matchersOf(query)
        .filter((m) => m.from !== filter.from)
        .map((m) => m.text),
    )
  }
  return `${query.slice(0, filter.from).trimEnd()} ${query.slice(filter.to).trimStart()}`.trim()
}

function append(query: string, stage: string): string {
  const { end } = parse(query)
  return `${query.slice(0, end).trimEnd()} ${stage} ${query.slice(end)}`.trim()
}

export interface Condition {
  name: string
  value: string
  /** Leaves entries with the value out, instead of all others. */
  without?: boolean
  /** True for labels of streams; others are filtered in the pipeline. */
  isLabel: boolean
  /** The parser that finds the field, if it is not structured metadata. */
  parser?: string
}

/** Adds a condition. One on the same name that says the contrary is replaced. */
export function filterBy(query: string, { name, value, without, isLabel, parser }: Condition): string {
  const condition = `${name}${without ? '!=' : '='}${quote(value)}`
  const isSame = (text: string) => new RegExp(`^${name}\\s*(=|=~|!=|!~)\\s*["\`]`).test(text)
  if (isLabel) {
    const others = matchersOf(query).filter((m) => !isSame(m.text) || (without && m.text.includes('!=')))
    return withMatchers(query, [...new Set([...others.map((m) => m.text), condition])])
  }
  const old = parse(query).filters.find(
    (f) => f.kind === 'field' && isSame(f.text) && !(without && f.text.includes('!=')),
  )
  const rest = old ? remove(query, old) : query
  const hasParser = !parser || parse(rest).filters.some((f) => f.kind === 'stage' && f.text.startsWith(parser))
  return append(rest, `${hasParser ? '' : `| ${parser} `}| ${condition}`)
}

/** Shows one level, or all of them if only this one was shown. */
export function toggleLevel(query: string, level: Level): string {
  const old = parse(query).filters.find((f) => f.kind === 'field' && f.text.startsWith('detected_level'))
  const words = LEVEL_WORDS[level] ?? [level]
  const condition =
    words.length > 1 ? `detected_level=~${quote(words.join('|'))}` : `detected_level=${quote(level)}`
  const rest = old ? remove(query, old) : query
  return old?.text === condition ? rest : append(rest, `| ${condition}`)
}

export function addPattern(query: string, pattern: string, without: boolean): string {
  const { selector } = parse(query)
  const stage = `${without ? '!>' : '|>'} ${quote(pattern)}`
  return `${query.slice(0, selector.to)} ${stage}${query.slice(selector.to)}`
}

/** Returns the texts that the query looks for, to mark them in lines. */
export function needles(query: string): RegExp | undefined {
  if (query === everything.value) return undefined
  const parts = parse(query).filters.flatMap((filter) => {
    const found = filter.kind === 'text' && filter.text.match(/^\|([=~])\s*(["`][\s\S]*["`])$/)
    if (!found) return []
    const text = unquote(found[2])
    if (!text) return []
    return [found[1] === '=' ? text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&') : text.replace(/^\(\?i\)/, '')]
  })
  if (!parts.length) return undefined
  try {
    return new RegExp(parts.join('|'), 'gi')
  } catch {
    return undefined
  }
}

/** Returns the query of the lines that a metric query counts. */
export const linesOf = (query: string) => query.match(/\{[^}]*\}[^[]*/)?.[0].trim() ?? ''

export const selectorOf = (query: string) => {
  const { selector } = parse(query)
  return query.slice(selector.from, selector.to) || everything.value
}

/** Returns the selector of one stream. */
export const streamSelector = (labels: Record<string, string>) =>
  `{${Object.entries(labels)
    .map(([name, value]) => `${name}=${quote(value)}`)
    .join(', ')}}`
