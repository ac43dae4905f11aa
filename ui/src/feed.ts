/**
 * A sliding window over the result of a log query, for infinite scrolling and live tailing.
 *
 * Loading a page at one end evicts pages at the other, so memory use is independent of the scroll distance.
 */

import { signal } from '@preact/signals'
import { type Entry, type QueryParams, fetchEntries, isAbort, queryLogs, tail, toLabels } from './api'
import { SECOND, type TimeSpan, now } from './time'

const PAGE_SIZE = 300
/** Just enough rows to fill the viewport below the histogram. A small first page loads faster. */
const FIRST_PAGE_SIZE = Math.max(10, Math.ceil((innerHeight - 200) / 20))
const MAX_ENTRIES = 1800
/** Loki's default for `max_entries_limit_per_query`. */
const POLL_LIMIT = 5000
/** How often tailed entries are rendered. */
const FLUSH_INTERVAL_MS = 250

export interface FeedState {
  /** Newest first. */
  entries: Entry[]
  /** True if the window includes the oldest entry of the range. Likewise `hasNewest` for the newest. */
  hasOldest: boolean
  hasNewest: boolean
  loading: '' | 'first' | 'older' | 'newer'
  error: string
  /** Number of entries that arrived while the user was scrolled away from the newest ones. */
  unseen: number
  /** Number of entries that the server dropped from the tail because their rate was too high. */
  dropped: number
}

const INITIAL_STATE: FeedState = {
  entries: [],
  hasOldest: false,
  hasNewest: false,
  loading: 'first',
  error: '',
  unseen: 0,
  dropped: 0,
}

/** The entries between two cursors, newest first. */
interface Page {
  entries: Entry[]
  newerCursor: string
  olderCursor: string
}

const dedupKey = ({ ts, line, stream, fields }: Entry) =>
  `${ts} ${line} ${JSON.stringify(Object.entries({ ...stream, ...fields }).sort())}`

/** Returns the cursor just after all entries with timestamp `ts`. */
const cursorAfter = (ts: string) => String(BigInt(ts) + 1n)

const countEntries = (pages: Page[]) => pages.reduce((sum, page) => sum + page.entries.length, 0)

/** Splits a page that has grown to twice `PAGE_SIZE` or more. Entries with equal timestamps stay on one page. */
function splitPage(page: Page): Page[] {
  const { entries, newerCursor, olderCursor } = page
  if (entries.length < 2 * PAGE_SIZE) return [page]
  const splitAt = entries.findIndex(({ ts }, i) => i >= PAGE_SIZE && ts !== entries[i - 1].ts)
  if (splitAt < 0) return [page]
  const cursor = entries[splitAt - 1].ts
  return [
    { entries: entries.slice(0, splitAt), newerCursor, olderCursor: cursor },
    ...splitPage({ entries: entries.slice(splitAt), newerCursor: cursor, olderCursor }),
  ]
}

export class Feed {
  readonly state = signal<FeedState>(INITIAL_STATE)
  /** True while the newest entries are visible. Otherwise, tailed entries are only counted. */
  atNewest = true
  /** Tailed entries are buffered until this Unix time in milliseconds, so that rows stay under the pointer. */
  pausedUntil = 0
  /** The server's warning about the latest page, or empty. */
  warning = ''
  /** Newest first. */
  private pages: Page[] = []
  private abort = new AbortController()
  private socket?: WebSocket
  private timer = 0
  private pending: Entry[] = []
  /** Number of tailed entries that were discarded because `pending` overflowed. */
  private discarded = 0

  /**
   * A `live` feed ignores `span.end` and extends to the current time. `labels` returns the stream label names,
   * because tail responses do not distinguish labels from fields.
   */
  constructor(
    readonly query: string,
    private readonly span: TimeSpan,
    private readonly live: boolean,
    private readonly labels: () => Set<string>,
    /** Further parameters of `/api/v1/entries`, such as a baseline. */
    private readonly params: QueryParams = {},
  ) {}

  /** Loads the newest entries, or the entries around the timestamp `at`. */
  async start(at?: bigint) {
    try {
      if (at === undefined) {
        const page = await this.fetchPage('backward', '', FIRST_PAGE_SIZE)
        this.pages = [page]
        this.publish({ ...INITIAL_STATE, loading: '', hasOldest: !page.olderCursor, hasNewest: true })
        return
      }
      const cursor = String(at + 1n)
      const [older, newer] = await Promise.all([
        this.fetchPage('backward', cursor),
        this.fetchPage('forward', cursor),
      ])
      const hasNewest = !newer.newerCursor
      if (hasNewest) newer.newerCursor = cursorAfter(newer.entries[0]?.ts ?? String(at))
      this.pages = [newer, older]
      this.publish({ ...INITIAL_STATE, loading: '', hasOldest: !older.olderCursor, hasNewest })
    } catch (error) {
      this.fail(error)
    }
  }

  async loadOlder() {
    const { loading, hasOldest } = this.state.value
    const last = this.pages.at(-1)
    if (loading || hasOldest || !last) return
    this.update({ loading: 'older' })
    try {
      const page = await this.fetchPage('backward', last.olderCursor)
      this.pages.push(page)
      let { hasNewest } = this.state.value
      while (countEntries(this.pages) - this.pages[0].entries.length > MAX_ENTRIES - PAGE_SIZE) {
        this.pages.shift()
        hasNewest = false
      }
      this.publish({ loading: '', hasOldest: !page.olderCursor, hasNewest })
    } catch (error) {
      this.fail(error)
    }
  }

  async loadNewer() {
    const { loading, hasNewest } = this.state.value
    const first = this.pages[0]
    if (loading || hasNewest || !first) return
    this.update({ loading: 'newer' })
    try {
      const page = await this.fetchPage('forward', first.newerCursor)
      const isNewest = !page.newerCursor
      // Keep a valid cursor, because newer entries may arrive later.
      if (isNewest) page.newerCursor = page.entries.length ? cursorAfter(page.entries[0].ts) : first.newerCursor
      this.pages.unshift(page)
      this.publish({ loading: '', hasNewest: isNewest, ...(isNewest && { unseen: 0 }), ...this.evictOldest() })
    } catch (error) {
      this.fail(error)
    }
  }

  /** Tails the query until `stopFollowing`. Calls `onDisconnect` if an established connection closes. */
  follow(onDisconnect: () => void) {
    const newest = this.state.value.entries[0]
    const start = newest ? BigInt(newest.ts) : now() - SECOND
    const socket = tail(this.query, start)
    const startPolling = () => {
      clearInterval(this.timer)
      this.timer = window.setInterval(() => void this.poll(), 1000)
    }
    if (!socket) return startPolling()
    this.socket = socket
    this.timer = window.setInterval(() => this.flushPending(), FLUSH_INTERVAL_MS)
    let isOpen = false
    socket.onopen = () => (isOpen = true)
    socket.onmessage = ({ data }) => this.onFrame(JSON.parse(data))
    socket.onclose = () => {
      if (this.socket !== socket) return
      // Fall back to polling if the socket never opened: proxies may reject WebSockets, and servers limit tails.
      if (isOpen) onDisconnect()
      else startPolling()
    }
  }

  /** Records that an unknown number of newer entries may exist. */
  markStale() {
    this.update({ hasNewest: false })
  }

  stopFollowing() {
    clearInterval(this.timer)
    const socket = this.socket
    this.socket = undefined
    socket?.close()
    this.flushPending()
  }

  close() {
    this.stopFollowing()
    this.abort.abort()
  }

  private onFrame(frame: {
    streams?: { stream: Record<string, string>; values: [string, string][] }[]
    dropped_entries?: unknown[]
  }) {
    const labels = this.labels()
    for (const { stream: merged, values } of frame.streams ?? []) {
      const stream = toLabels()
      const fields = toLabels()
      for (const [name, value] of Object.entries(merged)) (labels.has(name) ? stream : fields)[name] = value
      for (const [ts, line] of values) this.pending.push({ ts, line, stream, fields, isTailed: true })
    }
    const dropped = frame.dropped_entries?.length ?? 0
    if (dropped) this.update({ dropped: this.state.value.dropped + dropped })
    // The tab is in the background or the rate is too high. Discard the buffer; the newest page is reloaded later.
    if (this.pending.length > MAX_ENTRIES) {
      this.discarded += this.pending.length
      this.pending = []
    }
  }

  private flushPending() {
    if (!(this.pending.length || this.discarded) || Date.now() < this.pausedUntil) return
    const { unseen, hasNewest } = this.state.value
    const { pending, discarded } = this
    this.pending = []
    this.discarded = 0
    if (!this.atNewest || !hasNewest) {
      this.update({ unseen: unseen + discarded + pending.length, hasNewest: false })
      return
    }
    if (discarded) {
      this.pausedUntil = Date.now() + 1000
      void this.start()
      return
    }
    if (this.merge(pending)) this.publish(this.evictOldest())
  }

  /**
   * Inserts entries into the pages that cover their timestamps. Skips duplicates and entries older than the window.
   * Returns true if any entry was inserted.
   */
  private merge(pending: Entry[]): boolean {
    // Entries from different clients can arrive out of order.
    const byPage = new Map<Page, Entry[]>()
    for (const entry of pending) {
      const page = this.pages.find(({ olderCursor }) => !olderCursor || entry.ts >= olderCursor)
      if (page) byPage.set(page, [...(byPage.get(page) ?? []), entry])
    }
    let changed = false
    for (const [page, entries] of byPage) {
      const oldest = entries.reduce((min, { ts }) => (ts < min ? ts : min), entries[0].ts)
      const existing = new Set(page.entries.filter(({ ts }) => ts >= oldest).map(dedupKey))
      const fresh = entries.filter((entry) => !existing.has(dedupKey(entry)))
      if (!fresh.length) continue
      changed = true
      page.entries = [...fresh, ...page.entries].sort((a, b) => (a.ts < b.ts ? 1 : a.ts > b.ts ? -1 : 0))
      if (page === this.pages[0]) page.newerCursor = cursorAfter(page.entries[0].ts)
    }
    this.pages = this.pages.flatMap(splitPage)
    return changed
  }

  /** Evicts the oldest pages while the window is over its size limit. */
  private evictOldest(): Partial<FeedState> {
    let evicted = false
    while (countEntries(this.pages) - this.pages.at(-1)!.entries.length > MAX_ENTRIES - PAGE_SIZE) {
      this.pages.pop()
      evicted = true
    }
    return evicted ? { hasOldest: false } : {}
  }

  /** Fallback for the WebSocket tail. Each poll covers the last 4 seconds to include late entries. */
  private async poll() {
    try {
      const end = now()
      this.pending.push(
        ...(await queryLogs(
          { query: this.query, start: end - 4n * SECOND, end, limit: POLL_LIMIT, direction: 'backward' },
          this.abort.signal,
        )),
      )
      this.flushPending()
    } catch (error) {
      if (!isAbort(error)) this.fail(error)
    }
  }

  /**
   * Fetches the page after `cursor`, or the first page if `cursor` is empty. The page's cursor in `direction` is
   * empty if there are no more entries.
   */
  private async fetchPage(direction: 'forward' | 'backward', cursor: string, limit = PAGE_SIZE): Promise<Page> {
    const end = this.live ? now() + SECOND : this.span.end
    const { start } = this.span
    const response = await fetchEntries(
      { ...this.params, query: this.query, start, end, limit, direction, cursor },
      this.abort.signal,
    )
    const { entries } = response
    this.warning = response.warning
    if (direction === 'forward')
      return { entries: entries.reverse(), newerCursor: response.next, olderCursor: cursor }
    return {
      entries,
      newerCursor: cursor || (entries.length ? cursorAfter(entries[0].ts) : String(start)),
      olderCursor: response.next,
    }
  }

  /** Applies `change` and publishes the entries of all pages. */
  private publish(change: Partial<FeedState>) {
    this.update({ ...change, entries: this.pages.flatMap((page) => page.entries) })
  }

  private update(change: Partial<FeedState>) {
    if (!this.abort.signal.aborted) this.state.value = { ...this.state.value, ...change }
  }

  private fail(error: unknown) {
    if (isAbort(error)) return
    this.update({ loading: '', error: error instanceof Error ? error.message : String(error) })
  }
}
