/**
 * The lines that are on the screen, and those a little before and after. More are fetched while somebody scrolls, and as many
 * are let go at the other end, so that the memory does not depend on how far one scrolls.
 */

import { signal } from '@preact/signals'
import { type Entry, entries, isAbort, lines, tail } from './api'
import { type Span, now, SECOND } from './time'

const PAGE = 300
/** The first lines fill the screen below the bars, and are there sooner if they are few. */
const FIRST = Math.max(10, Math.ceil((innerHeight - 200) / 20))
const KEPT_MAX = 1800
/** Loki's largest answer unless it is configured otherwise. */
const ANSWER_MAX = 5000
/** New lines are shown this often, in milliseconds. */
const SHOW_EVERY = 250

export interface FeedState {
  /** Newest first. */
  entries: Entry[]
  /** True if there is nothing older (newer) in the range. */
  hasOldest: boolean
  hasNewest: boolean
  loading: '' | 'first' | 'older' | 'newer'
  error: string
  /** Lines that came in while the newest were not on the screen. */
  waiting: number
  /** Lines that the server left out of the tail because they were too many. */
  dropped: number
}

const EMPTY: FeedState = {
  entries: [],
  hasOldest: false,
  hasNewest: false,
  loading: 'first',
  error: '',
  waiting: 0,
  dropped: 0,
}

/** Lines between two cursors, newest first. */
interface Page {
  entries: Entry[]
  newer: string
  older: string
}

const identity = ({ ts, line, stream, fields }: Entry) =>
  `${ts} ${line} ${JSON.stringify(Object.entries({ ...stream, ...fields }).sort())}`

/** Returns the cursor behind all lines of a time. */
const after = (ts: string) => String(BigInt(ts) + 1n)

const count = (pages: Page[]) => pages.reduce((sum, page) => sum + page.entries.length, 0)

/** Divides a page that has grown into pages of the usual size. Lines of one time stay together. */
function divided(page: Page): Page[] {
  const { entries, newer, older } = page
  if (entries.length < 2 * PAGE) return [page]
  const cut = entries.findIndex(({ ts }, i) => i >= PAGE && ts !== entries[i - 1].ts)
  if (cut < 0) return [page]
  const cursor = entries[cut - 1].ts
  return [
    { entries: entries.slice(0, cut), newer, older: cursor },
    ...divided({ entries: entries.slice(cut), newer: cursor, older }),
  ]
}

export class Feed {
  readonly state = signal<FeedState>(EMPTY)
  /** True while the newest lines are on the screen. Otherwise new ones are only counted. */
  atNewest = true
  /** New lines wait until then, in milliseconds since 1970, because somebody is about to click on one. */
  heldUntil = 0
  /** The newest first. */
  private pages: Page[] = []
  private abort = new AbortController()
  private socket?: WebSocket
  private timer = 0
  private arrived: Entry[] = []
  /** Lines that came in and were let go before they could be shown. */
  private uncounted = 0

  /** A `live` feed has no end: its newest line is the newest of all. `labels` has the names of labels, which a tail does not tell. */
  constructor(
    readonly query: string,
    private readonly span: Span,
    private readonly live: boolean,
    private readonly labels: () => Set<string>,
  ) {}

  /** Fetches the newest lines, or those around a time. */
  async start(at?: bigint) {
    try {
      if (at === undefined) {
        const page = await this.fetch('backward', '', FIRST)
        this.pages = [page]
        this.show({ ...EMPTY, loading: '', hasOldest: !page.older, hasNewest: true })
        return
      }
      const middle = String(at + 1n)
      const [older, newer] = await Promise.all([this.fetch('backward', middle), this.fetch('forward', middle)])
      const hasNewest = !newer.newer
      if (hasNewest) newer.newer = after(newer.entries[0]?.ts ?? String(at))
      this.pages = [newer, older]
      this.show({ ...EMPTY, loading: '', hasOldest: !older.older, hasNewest })
    } catch (error) {
      this.fail(error)
    }
  }

  async older() {
    const { loading, hasOldest } = this.state.value
    const last = this.pages.at(-1)
    if (loading || hasOldest || !last) return
    this.set({ loading: 'older' })
    try {
      const page = await this.fetch('backward', last.older)
      this.pages.push(page)
      let { hasNewest } = this.state.value
      while (count(this.pages) - this.pages[0].entries.length > KEPT_MAX - PAGE) {
        this.pages.shift()
        hasNewest = false
      }
      this.show({ loading: '', hasOldest: !page.older, hasNewest })
    } catch (error) {
      this.fail(error)
    }
  }

  async newer() {
    const { loading, hasNewest } = this.state.value
    const first = this.pages[0]
    if (loading || hasNewest || !first) return
    this.set({ loading: 'newer' })
    try {
      const page = await this.fetch('forward', first.newer)
      const isNewest = !page.newer
      // Later there may be others.
      if (isNewest) page.newer = page.entries.length ? after(page.entries[0].ts) : first.newer
      this.pages.unshift(page)
      this.show({ loading: '', hasNewest: isNewest, ...(isNewest && { waiting: 0 }), ...this.letGoOfOldest() })
    } catch (error) {
      this.fail(error)
    }
  }

  /** Adds lines as they come in, until the feed ends. `lost` is called if the server ends that. */
  follow(lost: () => void) {
    const newest = this.state.value.entries[0]
    const start = newest ? BigInt(newest.ts) : now() - SECOND
    const socket = tail(this.query, start)
    const poll = () => {
      clearInterval(this.timer)
      this.timer = window.setInterval(() => void this.poll(), 1000)
    }
    if (!socket) return poll()
    this.socket = socket
    this.timer = window.setInterval(() => this.showArrived(), SHOW_EVERY)
    let isOpen = false
    socket.onopen = () => (isOpen = true)
    socket.onmessage = ({ data }) => this.take(JSON.parse(data))
    socket.onclose = () => {
      if (this.socket !== socket) return
      // Proxies may refuse sockets, and servers have a limit for them.
      if (isOpen) lost()
      else poll()
    }
  }

  /** Says that there may be newer lines, which nobody counts. */
  fallBehind() {
    this.set({ hasNewest: false })
  }

  stopFollowing() {
    clearInterval(this.timer)
    const socket = this.socket
    this.socket = undefined
    socket?.close()
    this.showArrived()
  }

  end() {
    this.stopFollowing()
    this.abort.abort()
  }

  private take(frame: {
    streams?: { stream: Record<string, string>; values: [string, string][] }[]
    dropped_entries?: unknown[]
  }) {
    const labels = this.labels()
    for (const { stream: all, values } of frame.streams ?? []) {
      const stream: Record<string, string> = {}
      const fields: Record<string, string> = {}
      for (const [name, value] of Object.entries(all)) (labels.has(name) ? stream : fields)[name] = value
      for (const [ts, line] of values) this.arrived.push({ ts, line, stream, fields })
    }
    const dropped = frame.dropped_entries?.length ?? 0
    if (dropped) this.set({ dropped: this.state.value.dropped + dropped })
    // Nobody looks, or they come too fast to be read: the newest are fetched when they are wanted.
    if (this.arrived.length > KEPT_MAX) {
      this.uncounted += this.arrived.length
      this.arrived = []
    }
  }

  private showArrived() {
    if (!(this.arrived.length || this.uncounted) || Date.now() < this.heldUntil) return
    const { waiting, hasNewest } = this.state.value
    const { arrived, uncounted } = this
    this.arrived = []
    this.uncounted = 0
    if (!this.atNewest || !hasNewest) {
      this.set({ waiting: waiting + uncounted + arrived.length, hasNewest: false })
      return
    }
    if (uncounted) {
      this.heldUntil = Date.now() + 1000
      void this.start()
      return
    }
    if (this.merge(arrived)) this.show(this.letGoOfOldest())
  }

  /** Adds lines to the pages of their times. Those that are there already, or older than all, are left out. */
  private merge(arrived: Entry[]): boolean {
    // Lines of different senders do not come in order.
    const added = new Map<Page, Entry[]>()
    for (const entry of arrived) {
      const page = this.pages.find(({ older }) => !older || entry.ts >= older)
      if (page) added.set(page, [...(added.get(page) ?? []), entry])
    }
    let isChanged = false
    for (const [page, entries] of added) {
      const oldest = entries.reduce((least, { ts }) => (ts < least ? ts : least), entries[0].ts)
      const known = new Set(page.entries.filter(({ ts }) => ts >= oldest).map(identity))
      const news = entries.filter((entry) => !known.has(identity(entry)))
      if (!news.length) continue
      isChanged = true
      page.entries = [...news, ...page.entries].sort((a, b) => (a.ts < b.ts ? 1 : a.ts > b.ts ? -1 : 0))
      if (page === this.pages[0]) page.newer = after(page.entries[0].ts)
    }
    this.pages = this.pages.flatMap(divided)
    return isChanged
  }

  /** Drops the oldest pages if there are too many lines. */
  private letGoOfOldest(): Partial<FeedState> {
    let isCut = false
    while (count(this.pages) - this.pages.at(-1)!.entries.length > KEPT_MAX - PAGE) {
      this.pages.pop()
      isCut = true
    }
    return isCut ? { hasOldest: false } : {}
  }

  /** Follows where a socket cannot: it asks again for the last seconds, as lines come late. */
  private async poll() {
    try {
      const end = now()
      this.arrived.push(
        ...(await lines(
          { query: this.query, start: end - 4n * SECOND, end, limit: ANSWER_MAX, direction: 'backward' },
          this.abort.signal,
        )),
      )
      this.showArrived()
    } catch (error) {
      if (!isAbort(error)) this.fail(error)
    }
  }

  /** Returns the lines behind a cursor, or from the end of the range. The cursor at the other end is empty if there is nothing. */
  private async fetch(direction: 'forward' | 'backward', cursor: string, limit = PAGE): Promise<Page> {
    const end = this.live ? now() + SECOND : this.span.end
    const { start } = this.span
    const answer = await entries({ query: this.query, start, end, limit, direction, cursor }, this.abort.signal)
    const found = answer.entries
    if (direction === 'forward') return { entries: found.reverse(), newer: answer.next, older: cursor }
    return {
      entries: found,
      newer: cursor || (found.length ? after(found[0].ts) : String(start)),
      older: answer.next,
    }
  }

  /** Shows the lines of all pages. */
  private show(change: Partial<FeedState>) {
    this.set({ ...change, entries: this.pages.flatMap((page) => page.entries) })
  }

  private set(change: Partial<FeedState>) {
    if (!this.abort.signal.aborted) this.state.value = { ...this.state.value, ...change }
  }

  private fail(error: unknown) {
    if (isAbort(error)) return
    this.set({ loading: '', error: error instanceof Error ? error.message : String(error) })
  }
}
