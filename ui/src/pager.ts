/** Fetches the pages of a log query. Each request covers one time window, so that a slow search shows progress. */

import { signal } from '@preact/signals'
import { ApiError, type Entry, fetchEntries, isTimeout } from './api'
import { MS, SECOND, type TimeSpan, now } from './time'
import { WindowSizer } from './window'

/** A page fails after this many timeouts or limit errors, each with a shorter window. */
const MAX_ATTEMPTS = 4

export type Direction = 'forward' | 'backward'

/** The entries between two cursors, newest first. */
export interface Page {
  entries: Entry[]
  newerCursor: string
  olderCursor: string
}

export interface FetchedPage {
  /** Its cursor in the direction of the request is empty at the end of the range. */
  page: Page
  /** True if the page ended at the limit, rather than at the end of its window. */
  isFull: boolean
  /** The time that the page covers. */
  searched: TimeSpan
}

/** Returns the cursor just after all entries with timestamp `ts`. */
export const cursorAfter = (ts: string) => String(BigInt(ts) + 1n)

/** A cursor is a timestamp, followed by a key if it lies between entries with that timestamp. */
const cursorTime = (cursor: string) => BigInt(cursor.split('.')[0])

const lengthMs = ({ start, end }: TimeSpan) => Number((end - start) / MS)

export class Pager {
  /** The distinct warnings of all pages so far. */
  readonly warnings = signal<string[]>([])
  private readonly windows = new WindowSizer()

  /** A `live` pager ignores `span.end` and extends to the current time. */
  constructor(
    /** It may be narrowed between two pages. */
    public query: string,
    private readonly span: TimeSpan,
    private readonly live: boolean,
  ) {}

  /** Fetches the page after `cursor`, or the first page if `cursor` is empty. It may be empty even if more follow. */
  async fetch(direction: Direction, cursor: string, limit: number, abort: AbortSignal): Promise<FetchedPage> {
    for (let attempt = 1; ; attempt++) {
      const range = { start: this.span.start, end: this.live ? now() + SECOND : this.span.end }
      const window = this.nextWindow(range, direction, cursor)
      try {
        return await this.fetchWindow(range, window, direction, cursor, limit, abort)
      } catch (error) {
        // The server has accepted the same query before, so this window has probably grown beyond one of its limits.
        const isOverLimit = cursor !== '' && error instanceof ApiError && error.status === 400
        if (!(isTimeout(error) || isOverLimit) || !this.canSplit(direction)) throw error
        this.windows.recordTimeout(lengthMs(window))
        if (attempt === MAX_ATTEMPTS) throw error
      }
    }
  }

  addWarnings(warnings: string[]) {
    if (warnings.length) this.warnings.value = [...new Set([...this.warnings.value, ...warnings])]
  }

  private async fetchWindow(
    range: TimeSpan,
    window: TimeSpan,
    direction: Direction,
    cursor: string,
    limit: number,
    abort: AbortSignal,
  ): Promise<FetchedPage> {
    // The cursor bounds the near side of the window, because it can lie within a timestamp.
    const bounds = direction === 'forward' ? { ...range, end: window.end } : { ...range, start: window.start }
    const request = { query: this.query, ...bounds, limit, direction, cursor }

    const started = performance.now()
    const { entries, next, warnings } = await fetchEntries(request, abort)
    abort.throwIfAborted()
    this.addWarnings(warnings)

    // The server stops at the limit, so the time of a full page does not depend on the window.
    const isFull = next !== ''
    if (!isFull && this.canSplit(direction)) this.windows.recordResponse(performance.now() - started)

    if (direction === 'forward') {
      const newerCursor = next || (window.end === range.end ? '' : String(window.end))
      const page = { entries: entries.reverse(), newerCursor, olderCursor: cursor }
      return { page, isFull, searched: { ...window, end: isFull ? cursorTime(next) : window.end } }
    }

    const newerCursor = cursor || (entries.length ? cursorAfter(entries[0].ts) : String(window.start))
    const olderCursor = next || (window.start === range.start ? '' : String(window.start))
    const page = { entries, newerCursor, olderCursor }
    return { page, isFull, searched: { ...window, start: isFull ? cursorTime(next) : window.start } }
  }

  /** Returns the part of `range` to search next. It begins at `cursor` and extends in `direction`. */
  private nextWindow(range: TimeSpan, direction: Direction, cursor: string): TimeSpan {
    const remaining = { ...range }
    if (cursor) {
      const time = cursorTime(cursor)
      if (direction === 'forward' && time > range.start) remaining.start = time
      if (direction === 'backward' && time < range.end) remaining.end = time
    }

    const length = this.windows.nextLength(lengthMs(remaining))
    if (length === lengthMs(remaining) || !this.canSplit(direction)) return remaining

    const nanos = BigInt(length) * MS
    if (direction === 'forward') return { start: remaining.start, end: remaining.start + nanos }
    return { start: remaining.end - nanos, end: remaining.end }
  }

  /** Returns false if windows would change the meaning of the query. */
  private canSplit(direction: Direction): boolean {
    // A trailing `[range]` counts from the `end` parameter, which only forward windows move.
    return direction === 'backward' || !this.query.trimEnd().endsWith(']')
  }
}
