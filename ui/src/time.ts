/** Times are nanoseconds since 1970, as bigint or as the API writes them. A range may be relative to now. */

export const MS = 1_000_000n
export const SECOND = 1_000_000_000n

/** The ends of a range as the address of the page has them: `now`, `now-1h`, or nanoseconds. */
export interface Range {
  from: string
  to: string
}

export interface Span {
  start: bigint
  end: bigint
}

export const QUICK_RANGES: [string, string][] = [
  ['5m', 'Last 5 minutes'],
  ['15m', 'Last 15 minutes'],
  ['1h', 'Last hour'],
  ['3h', 'Last 3 hours'],
  ['12h', 'Last 12 hours'],
  ['1d', 'Last 24 hours'],
  ['3d', 'Last 3 days'],
  ['7d', 'Last 7 days'],
  ['30d', 'Last 30 days'],
]

const UNITS: Record<string, number> = { s: 1, m: 60, h: 3600, d: 86400, w: 604800 }

export const now = () => BigInt(Date.now()) * MS

export function isLive(range: Range) {
  return range.to === 'now'
}

/** Returns the span that a range means at this moment. */
export function resolve(range: Range): Span {
  const at = now()
  const end = parseTime(range.to, at) ?? at
  const start = parseTime(range.from, at) ?? end - 3600n * SECOND
  return start < end ? { start, end } : { start: end - 3600n * SECOND, end }
}

/** Reads `now`, `now-15m`, nanoseconds, milliseconds, seconds, or a date with a time. */
export function parseTime(text: string, at: bigint): bigint | undefined {
  const relative = text.trim().match(/^now(?:\s*-\s*(\d+)\s*([smhdw]))?$/)
  if (relative) return at - BigInt(Number(relative[1] ?? 0) * (UNITS[relative[2] ?? 's'] ?? 1)) * SECOND
  if (/^\d+$/.test(text))
    return BigInt(text.length > 14 ? text : text.length > 11 ? `${text}000000` : `${text}000000000`)
  const date = Date.parse(text)
  return Number.isNaN(date) ? undefined : BigInt(date) * MS
}

export function rangeName(range: Range, utc: boolean): string {
  const quick = QUICK_RANGES.find(([text]) => range.to === 'now' && range.from === `now-${text}`)
  if (quick) return quick[1]
  const { start, end } = resolve(range)
  const sameDay = clock(start, utc).date === clock(end, utc).date
  const first = short(start, utc)
  return `${first} – ${sameDay ? clock(end, utc).time.slice(0, 8) : short(end, utc)}`
}

const pad = (value: number, digits = 2) => String(value).padStart(digits, '0')

/** Returns date, time with milliseconds, and weekday, in the zone that was chosen. */
export function clock(at: bigint, utc: boolean) {
  const date = new Date(Number(at / MS))
  const shifted = utc ? date : new Date(date.getTime() - date.getTimezoneOffset() * 60000)
  const iso = shifted.toISOString()
  return { date: iso.slice(0, 10), time: iso.slice(11, 23) }
}

const MONTHS = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec']

export function short(at: bigint, utc: boolean): string {
  const { date, time } = clock(at, utc)
  return `${Number(date.slice(8))} ${MONTHS[Number(date.slice(5, 7)) - 1]} ${time.slice(0, 5)}`
}

/** Returns a text for a field of a form: local or UTC, to the second. */
export function editable(at: bigint, utc: boolean): string {
  const { date, time } = clock(at, utc)
  return `${date} ${time.slice(0, 8)}`
}

const DAY = 86400n * SECOND

/** Reads what somebody writes for a time: `14:30`, `yesterday 9:00`, `2 hours ago`, `2026-01-31 03:15`, and what `parseTime` reads. */
export function parseEditable(text: string, utc: boolean): bigint | undefined {
  const written = text.trim().toLowerCase()
  const ago = written.match(/^(\d+)\s*(s|m|h|d|w)[a-z]*(\s+ago)?$/)
  if (ago) return parseTime(`now-${ago[1]}${ago[2]}`, now())
  const day = written.match(/^(today|yesterday)?\s*(\d\d?:\d\d(?::\d\d)?)?$/)
  if (written && day) {
    const { date } = clock(now() - (day[1] === 'yesterday' ? DAY : 0n), utc)
    return parseEditable(`${date} ${(day[2] ?? '0:00').padStart(day[2]?.length === 7 ? 8 : 5, '0')}`, utc)
  }
  const full = text.trim().replace(' ', 'T')
  return parseTime(/^\d{4}-\d\d-\d\dT[\d:.]+$/.test(full) && utc ? `${full}Z` : full, now())
}

/** `3 min ago` */
export function ago(at: bigint): string {
  const seconds = Math.max(0, Number((now() - at) / SECOND))
  if (seconds < 60) return `${seconds} s ago`
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ago`
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ${pad(Math.floor((seconds % 3600) / 60))} ago`
  return `${Math.floor(seconds / 86400)} d ago`
}

export function lengthName(seconds: number): string {
  for (const [unit, name] of [
    [86400, 'd'],
    [3600, 'h'],
    [60, 'min'],
  ] as const) {
    if (seconds >= unit) return `${Math.round((seconds / unit) * 10) / 10} ${name}`
  }
  return `${Math.round(seconds * 10) / 10} s`
}

/** Returns seconds since 1970 within the span that a clock shows as round times, about `parts` of them. */
export function roundTimes(start: number, end: number, parts: number, utc: boolean): number[] {
  const steps = [1, 5, 10, 30, 60, 300, 600, 900, 1200, 1800, 3600, 7200, 10800, 21600, 43200, 86400]
  const step =
    steps.find((step) => (end - start) / step <= parts) ?? Math.ceil((end - start) / parts / 86400) * 86400
  const shift = utc ? 0 : new Date(start * 1000).getTimezoneOffset() * 60
  const first = Math.ceil((start - shift) / step) * step + shift
  return Array.from({ length: Math.max(0, Math.ceil((end - first) / step)) }, (_, i) => first + i * step)
}

/** Returns what an axis says at a time. */
export function axisText(at: number, seconds: number, utc: boolean): string {
  const time = BigInt(at) * SECOND
  return seconds > 20 * 3600 ? short(time, utc) : clock(time, utc).time.slice(0, seconds < 300 ? 8 : 5)
}

/** Returns a step that divides the span into about so many parts and that people can read, in seconds. */
export function niceStep(span: Span, parts: number): number {
  const wanted = Number((span.end - span.start) / MS) / 1000 / parts
  const steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400]
  return steps.find((step) => step >= wanted) ?? Math.ceil(wanted / 86400) * 86400
}
