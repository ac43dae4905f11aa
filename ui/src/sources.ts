/** Finds the log queries inside a metric query. It works on tokens, so it also handles Skald's extensions of LogQL. */

/** The input of one range aggregation. */
export interface LogSource {
  /** A log query for the lines that are aggregated. */
  query: string
  windowSeconds: number
  /** The `offset` modifier as written, or empty. */
  offset: string
  offsetSeconds: number
}

/** A string, a range with its offset, an `unwrap` stage, or any other character. */
const TOKEN =
  /"(?:[^"\\]|\\[^])*"|`[^`]*`|(?<range>\[[^\]]*\])(?:\s*offset\s*(?<offset>-?[\wµ.]+))?|\|\s*unwrap\s+(?:\w+\s*\(\s*(?<converted>[\p{L}\w]+)\s*\)|(?<label>[\p{L}\w]+))|[^]/giu
const STRING_OR_COMMENT = /("(?:[^"\\]|\\[^])*"|`[^`]*`)|(?:#|\/\/).*|\/\*[^]*?\*\//g

const UNIT_SECONDS: Record<string, number> = { ms: 0.001, s: 1, m: 60, h: 3600, d: 86400, w: 604800, y: 31536000 }

function parseDuration(text: string): number {
  const parts = [...text.matchAll(/([\d.]+)(ms|[smhdwy])/g)]
  return (
    parts.reduce((sum, [, count, unit]) => sum + Number(count) * UNIT_SECONDS[unit], 0) * (text[0] === '-' ? -1 : 1)
  )
}

/** Returns the distinct inputs of the range aggregations of `query`, from left to right. */
export function logSources(query: string): LogSource[] {
  const sources = new Map<string, LogSource>()
  let source: LogSource | undefined
  let hasRange = false
  let depth = 0
  const finish = ({ query, ...rest }: LogSource) => {
    const key = `${query.trim()} ${rest.offsetSeconds}`
    const windowSeconds = Math.max(rest.windowSeconds, sources.get(key)?.windowSeconds ?? 0)
    sources.set(key, { ...rest, query: query.trim(), windowSeconds })
    source = undefined
  }
  const withoutComments = query.replace(STRING_OR_COMMENT, (_, string) => string ?? ' ')
  for (const { 0: token, groups = {} } of withoutComments.matchAll(TOKEN)) {
    const unwrapped = groups.converted ?? groups.label
    if (!source) {
      if (token === '{') source = { query: token, windowSeconds: 0, offset: '', offsetSeconds: 0 }
      hasRange = false
    } else if (groups.range) {
      hasRange = true
      source.windowSeconds = parseDuration(groups.range)
      source.offset = groups.offset ?? ''
      source.offsetSeconds = parseDuration(source.offset)
    } else if (unwrapped) {
      // `unwrap` skips the lines that lack its label.
      source.query += `| ${unwrapped}!=""`
    } else if (token === ')' && !depth) {
      // Before the range, the parenthesis only encloses the selector or the pipeline.
      if (hasRange) finish(source)
    } else {
      depth += token === '(' ? 1 : token === ')' ? -1 : 0
      source.query += token
    }
  }
  if (source) finish(source)
  return [...sources.values()]
}
