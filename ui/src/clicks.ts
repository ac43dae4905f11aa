/** The fields of an expanded line, and the queries that clicking them builds. Each query finds the line again. */

import type { Entry, Labels } from './api'
import { type Pair, parseEntry, textPairs } from './line'
import { appendStage, approximate, escapeRegExp, filterBy, quote, transformingStages } from './logql'
import { type Search, narrow, narrowByTerm } from './terms'

export interface EntryField {
  /** The key as displayed. */
  key: string
  /** The label name. */
  name: string
  value: string
  /** The parser that extracts the field from the line. */
  parser?: string
  /** Returns the text of the search, narrowed to the lines with this value, or to those without it. */
  filter: (exclude: boolean) => string
}

/** Lists the fields of `entry`, which `search` has returned. */
export function entryFields(entry: Entry, search: Search): Record<'parsed' | 'metadata' | 'labels', EntryField[]> {
  const { query } = search
  const fromLabels = (labels: Labels, isLabel: boolean) =>
    Object.entries(labels).map(([name, value]): EntryField => {
      return { key: name, name, value, filter: (exclude) => narrow(search, { name, value, isLabel, exclude }) }
    })
  const parsed = parseEntry(entry).pairs.map((pair): EntryField => {
    const { key, name, value, source, isExtracted } = pair
    // A term compares the text of the line, so the key and the value must be there without escapes.
    const isVerbatim = isExtracted && !source.includes('\\')
    const isExcludable = () => parseEntry(entry).parser === 'json' || isOwnField(entry, key)
    const filter = (exclude: boolean) =>
      (isVerbatim &&
        (!exclude || isExcludable()) &&
        narrowByTerm(search, { name: key, value, exclude, isLabel: false })) ||
      filterByPair(entry, query, pair, exclude)
    return { key, name, value, parser: parseEntry(entry).parser, filter }
  })
  const inText = textPairs(entry).map(({ key, name, value, source }): EntryField => {
    const filter = (exclude: boolean) => {
      const byField = () => filterBy(query, { name, value, exclude, isLabel: false, parser: 'field' })
      const byTerm = narrowByTerm(search, { name: key, value, exclude, isLabel: false })
      if (byTerm) return !exclude || isOwnField(entry, key) ? byTerm : byField()
      return source && entry.line.includes(source)
        ? appendStage(query, `${exclude ? '!' : '|'}= ${quote(source)}`)
        : byField()
    }
    return { key, name, value, parser: 'field', filter }
  })
  // The query's parsers add the line's pairs to the metadata. List those once.
  const listed = new Set(
    transformingStages(query).length ? parsed.map(({ name, value }) => `${name}=${value}`) : [],
  )
  const metadata = fromLabels(entry.fields, false).filter(({ name, value }) => !listed.has(`${name}=${value}`))
  return { parsed: [...parsed, ...inText], metadata, labels: fromLabels(entry.stream, true) }
}

/**
 * Returns whether a term is certain to exclude the entry by the pair `key` of its text. Such a term tests only the entry's
 * own field, which metadata, a second pair, quotes or a URL can make another one.
 */
function isOwnField(entry: Entry, key: string): boolean {
  const fold = (text: string) => text.toLowerCase().replace(/[.-]/g, '_')
  const name = fold(key)
  const line = fold(entry.line)
  const [first, second] = line.matchAll(new RegExp(`(?<![a-z0-9])${escapeRegExp(name)}[\\\\"']*\\s*[=:]`, 'g'))
  // The fields of an access log have no name in the line.
  if (!first) return true
  const before = line.slice(0, first.index).replace(/\\./g, '_')
  const isPlain = /(^|\s)$/.test(before) && before.split('"').length % 2 === 1
  return isPlain && !second && !Object.keys(entry.fields).some((other) => fold(other) === name)
}

/** Uses a label filter if the label is certain to have the pair's value, and otherwise a line filter. */
function filterByPair(entry: Entry, query: string, pair: Pair, exclude: boolean): string {
  const { value, source } = pair
  const { pairs, parser } = parseEntry(entry)
  const isTaken = (name: string) => name in entry.stream || name in entry.fields
  // A parser adds this suffix to a name that collides with a label or with metadata.
  const suffixed = `${pair.name}_extracted`
  if (pair.isExtracted) {
    const isTransformed = transformingStages(query).length > 0
    const extracted = isTransformed && [suffixed, pair.name].find((name) => entry.fields[name] === value)
    if (extracted) return filterBy(query, { name: extracted, value, exclude, isLabel: false })
    const name = isTaken(pair.name) ? suffixed : pair.name
    // With a label `a`, the keys `a` and `a_extracted` compete for one name.
    const first = pairs.find((other) => (isTaken(other.name) ? `${other.name}_extracted` : other.name) === name)
    if (!isTransformed && !isTaken(name) && first === pair)
      return filterBy(query, { name, value, exclude, isLabel: false, parser })
  }
  // Without the boundaries, `n=1` would also match `n=10` and `min=1`.
  const isDelimited = parser === 'json' && /(["\]}]|null)$/.test(source)
  const pattern = approximate(source) ?? (isDelimited ? '' : `(^|[\\s{,])${escapeRegExp(source)}($|[\\s,}])`)
  return appendStage(query, `${exclude ? '!' : '|'}${pattern ? '~' : '='} ${quote(pattern || source)}`)
}
