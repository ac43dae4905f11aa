/**
 * A sliding window over the result of a log query, for infinite scrolling and live tailing.
 *
 * Loading a page at one end evicts pages at the other, so memory use is independent of the scroll distance.
 */
import { signal } from '@preact/signals';
import { isAbort, isTimeout, isUnavailable, queryLogs, tail, toLabels } from './api';
import { Pager, cursorAfter } from './pager';
import { SECOND, now } from './time';
const PAGE_SIZE = 300;
/** Just enough rows to fill the viewport below the histogram. A small first page loads faster. */
const FIRST_PAGE_SIZE = Math.max(10, Math.ceil((innerHeight - 200) / 20));
const MAX_ENTRIES = 1800;
/** Loki's default for `max_entries_limit_per_query`. */
const POLL_LIMIT = 5000;
/** How often tailed entries are rendered. */
const FLUSH_INTERVAL_MS = 250;
/** How long `start` waits for an entry if the first time window has none. */
const FIRST_ENTRY_TIMEOUT_MS = 500;
export const INITIAL_STATE = {
    entries: [],
    hasOldest: false,
    hasNewest: false,
    loading: 'first',
    error: '',
    searched: undefined,
    interruption: undefined,
    unseen: 0,
    dropped: 0,
};
const dedupKey = ({ ts, line, stream, fields }) => `${ts} ${line} ${JSON.stringify(Object.entries({ ...stream, ...fields }).sort())}`;
const errorMessage = (error) => (error instanceof Error ? error.message : String(error));
/** Returns the shortest span that contains both spans. */
const hull = (a, b = a) => ({
    start: a.start < b.start ? a.start : b.start,
    end: a.end > b.end ? a.end : b.end,
});
const countEntries = (pages) => pages.reduce((sum, page) => sum + page.entries.length, 0);
/** Splits a page that has grown to twice `PAGE_SIZE` or more. Entries with equal timestamps stay on one page. */
function splitPage(page) {
    const { entries, newerCursor, olderCursor } = page;
    if (entries.length < 2 * PAGE_SIZE)
        return [page];
    const splitAt = entries.findIndex(({ ts }, i) => i >= PAGE_SIZE && ts !== entries[i - 1].ts);
    if (splitAt < 0)
        return [page];
    const cursor = entries[splitAt - 1].ts;
    return [
        { entries: entries.slice(0, splitAt), newerCursor, olderCursor: cursor },
        ...splitPage({ entries: entries.slice(splitAt), newerCursor: cursor, olderCursor }),
    ];
}
export class Feed {
    query;
    span;
    labels;
    state = signal(INITIAL_STATE);
    /** True while the newest entries are visible. Otherwise, tailed entries are only counted. */
    atNewest = true;
    /** Tailed entries are buffered until this Unix time in milliseconds, so that rows stay under the pointer. */
    pausedUntil = 0;
    /** True if the error of the query may pass by itself. */
    wasUnavailable = false;
    /** Newest first. */
    pages = [];
    pager;
    /** The timestamp that `start` was called with. */
    at;
    /** Aborted when the feed is closed. */
    abort = new AbortController();
    /** Aborts only the current load. */
    loadAbort = new AbortController();
    socket;
    timer = 0;
    /** The end of the last poll that succeeded. */
    polledUntil = 0n;
    pending = [];
    /** Number of tailed entries that were discarded because `pending` overflowed. */
    discarded = 0;
    /**
     * A `live` feed ignores `span.end` and extends to the current time. `labels` returns the stream label names,
     * because tail responses do not distinguish labels from fields.
     */
    constructor(query, span, live, labels) {
        this.query = query;
        this.span = span;
        this.labels = labels;
        this.pager = new Pager(query, span, live);
    }
    /**
     * Loads the newest entries, or the entries around the timestamp `at`. Resolves when there is something to display.
     * A slow search continues after that.
     */
    async start(at) {
        this.at = at;
        await this.load('first', (abort) => (at === undefined ? this.loadNewest(abort) : this.loadAround(at, abort)));
        const count = this.state.value.entries.length;
        if (count >= FIRST_PAGE_SIZE)
            return;
        const filled = this.fillViewport();
        if (!count)
            await Promise.race([filled, new Promise((resolve) => setTimeout(resolve, FIRST_ENTRY_TIMEOUT_MS))]);
    }
    async loadOlder() {
        if (this.canLoad() && !this.state.value.hasOldest)
            await this.load('older', (abort) => this.search('backward', abort));
    }
    async loadNewer() {
        if (this.canLoad() && !this.state.value.hasNewest)
            await this.load('newer', (abort) => this.search('forward', abort));
    }
    /** Aborts the current load, if there is one. The entries found so far remain. */
    stop() {
        const { loading } = this.state.value;
        if (!loading)
            return;
        this.loadAbort.abort();
        this.update({ loading: '', interruption: { reason: 'stopped', message: '', load: loading } });
    }
    /** Continues an interrupted search where it ended. */
    resume() {
        const load = this.state.value.interruption?.load;
        this.update({ interruption: undefined });
        if (load === 'first')
            void this.start(this.at);
        else if (load === 'older')
            void this.fillViewport();
        else if (load === 'newer')
            void this.loadNewer();
    }
    /** Tails the query until `stopFollowing`. Calls `onDisconnect` if an established connection closes. */
    follow(onDisconnect) {
        const newest = this.state.value.entries[0];
        const start = newest ? BigInt(newest.ts) : this.span.end - SECOND;
        const socket = tail(this.query, start);
        const startPolling = () => {
            clearInterval(this.timer);
            this.polledUntil = now();
            this.timer = window.setInterval(() => void this.poll(), 1000);
        };
        if (!socket)
            return startPolling();
        this.socket = socket;
        this.timer = window.setInterval(() => this.flushPending(), FLUSH_INTERVAL_MS);
        let isOpen = false;
        socket.onopen = () => (isOpen = true);
        socket.onmessage = ({ data }) => this.onFrame(JSON.parse(data));
        socket.onclose = () => {
            if (this.socket !== socket)
                return;
            // Fall back to polling if the socket never opened: proxies may reject WebSockets, and servers limit tails.
            if (isOpen)
                onDisconnect();
            else
                startPolling();
        };
    }
    /** Records that an unknown number of newer entries may exist. */
    markStale() {
        this.update({ hasNewest: false });
    }
    stopFollowing() {
        clearInterval(this.timer);
        const socket = this.socket;
        this.socket = undefined;
        socket?.close();
        this.flushPending();
    }
    close() {
        this.stopFollowing();
        this.abort.abort();
        this.loadAbort.abort();
    }
    canLoad() {
        const { loading, interruption } = this.state.value;
        return !loading && !interruption && this.pages.length > 0 && !this.abort.signal.aborted;
    }
    /** Runs `work` in place of the current load, and publishes how it ended. */
    async load(load, work) {
        this.loadAbort.abort();
        this.loadAbort = new AbortController();
        const abort = this.loadAbort.signal;
        this.update({ loading: load, interruption: undefined });
        try {
            await work(abort);
            if (!abort.aborted)
                this.update({ loading: '' });
        }
        catch (error) {
            if (abort.aborted)
                return;
            // The request for the other direction may still be running.
            this.loadAbort.abort();
            const message = errorMessage(error);
            this.wasUnavailable = isUnavailable(error) && !this.pages.length;
            if (isTimeout(error))
                this.update({ loading: '', interruption: { reason: 'timeout', message, load } });
            else if (this.pages.length)
                this.update({ loading: '', interruption: { reason: 'error', message, load } });
            else
                this.update({ loading: '', error: message });
        }
    }
    async loadNewest(abort) {
        const { page, searched } = await this.pager.fetch('backward', '', FIRST_PAGE_SIZE, abort);
        this.pages = [page];
        this.publish({ ...INITIAL_STATE, loading: '', searched, hasOldest: !page.olderCursor, hasNewest: true });
    }
    async loadAround(at, abort) {
        const cursor = String(at + 1n);
        const [older, newer] = await Promise.all([
            this.pager.fetch('backward', cursor, PAGE_SIZE, abort),
            this.pager.fetch('forward', cursor, PAGE_SIZE, abort),
        ]);
        const hasOldest = !older.page.olderCursor;
        const hasNewest = !newer.page.newerCursor;
        if (hasNewest)
            newer.page.newerCursor = cursorAfter(newer.page.entries[0]?.ts ?? String(at));
        this.pages = [newer.page, older.page];
        this.publish({
            ...INITIAL_STATE,
            loading: '',
            searched: hull(older.searched, newer.searched),
            hasOldest,
            hasNewest,
        });
    }
    /** Searches for older entries, and for newer ones if those are too few to scroll. */
    async fillViewport() {
        await this.loadOlder();
        if (this.state.value.entries.length < FIRST_PAGE_SIZE)
            await this.loadNewer();
    }
    /** Searches window by window until it has found `PAGE_SIZE` entries or the range ends. Publishes each page. */
    async search(direction, abort) {
        let found = 0;
        while (found < PAGE_SIZE) {
            const cursor = this.edgeCursor(direction);
            const { page, isFull, searched } = await this.pager.fetch(direction, cursor, PAGE_SIZE, abort);
            // The live tail has evicted the adjacent page meanwhile, so this one would leave a gap.
            if (cursor !== this.edgeCursor(direction))
                return;
            const isLast = !(direction === 'forward' ? page.newerCursor : page.olderCursor);
            const change = direction === 'forward' ? this.addNewer(page) : this.addOlder(page);
            this.publish({ ...change, searched: hull(searched, this.state.value.searched) });
            if (isFull || isLast)
                return;
            found += page.entries.length;
        }
    }
    edgeCursor(direction) {
        return direction === 'forward' ? this.pages[0].newerCursor : this.pages.at(-1).olderCursor;
    }
    addOlder(page) {
        if (page.entries.length)
            this.pages.push(page);
        else
            this.pages.at(-1).olderCursor = page.olderCursor;
        let { hasNewest } = this.state.value;
        while (countEntries(this.pages) - this.pages[0].entries.length > MAX_ENTRIES - PAGE_SIZE) {
            this.pages.shift();
            hasNewest = false;
        }
        return { hasOldest: !page.olderCursor, hasNewest };
    }
    addNewer(page) {
        const isNewest = !page.newerCursor;
        // Keep a valid cursor, because newer entries may arrive later.
        if (isNewest)
            page.newerCursor = page.entries.length ? cursorAfter(page.entries[0].ts) : page.olderCursor;
        if (page.entries.length)
            this.pages.unshift(page);
        else
            this.pages[0].newerCursor = page.newerCursor;
        return { hasNewest: isNewest, ...(isNewest && { unseen: 0 }), ...this.evictOldest() };
    }
    onFrame(frame) {
        if (frame.warnings)
            this.pager.addWarnings(frame.warnings);
        const labels = this.labels();
        for (const { stream: merged, values } of frame.streams ?? []) {
            const stream = toLabels();
            const fields = toLabels();
            for (const [name, value] of Object.entries(merged))
                (labels.has(name) ? stream : fields)[name] = value;
            for (const [ts, line] of values)
                this.pending.push({ ts, line, stream, fields, isTailed: true });
        }
        const dropped = frame.dropped_entries?.length ?? 0;
        if (dropped)
            this.update({ dropped: this.state.value.dropped + dropped });
        // The tab is in the background or the rate is too high. Discard the buffer; the newest page is reloaded later.
        if (this.pending.length > MAX_ENTRIES) {
            this.discarded += this.pending.length;
            this.pending = [];
        }
    }
    flushPending() {
        if (!(this.pending.length || this.discarded) || Date.now() < this.pausedUntil)
            return;
        const { unseen, hasNewest } = this.state.value;
        const { pending, discarded } = this;
        this.pending = [];
        this.discarded = 0;
        if (!this.atNewest || !hasNewest) {
            this.update({ unseen: unseen + discarded + pending.length, hasNewest: false });
            return;
        }
        if (discarded) {
            this.pausedUntil = Date.now() + 1000;
            void this.start();
            return;
        }
        if (this.merge(pending))
            this.publish(this.evictOldest());
    }
    /**
     * Inserts entries into the pages that cover their timestamps. Skips duplicates and entries older than the window.
     * Returns true if any entry was inserted.
     */
    merge(pending) {
        // Entries from different clients can arrive out of order.
        const byPage = new Map();
        for (const entry of pending) {
            const page = this.pages.find(({ olderCursor }) => !olderCursor || entry.ts >= olderCursor);
            if (page)
                byPage.set(page, [...(byPage.get(page) ?? []), entry]);
        }
        let changed = false;
        for (const [page, entries] of byPage) {
            const oldest = entries.reduce((min, { ts }) => (ts < min ? ts : min), entries[0].ts);
            const existing = new Set(page.entries.filter(({ ts }) => ts >= oldest).map(dedupKey));
            const fresh = entries.filter((entry) => !existing.has(dedupKey(entry)));
            if (!fresh.length)
                continue;
            changed = true;
            page.entries = [...fresh, ...page.entries].sort((a, b) => (a.ts < b.ts ? 1 : a.ts > b.ts ? -1 : 0));
            if (page === this.pages[0])
                page.newerCursor = cursorAfter(page.entries[0].ts);
        }
        this.pages = this.pages.flatMap(splitPage);
        return changed;
    }
    /** Evicts the oldest pages while the window is over its size limit. */
    evictOldest() {
        let evicted = false;
        while (countEntries(this.pages) - this.pages.at(-1).entries.length > MAX_ENTRIES - PAGE_SIZE) {
            this.pages.pop();
            evicted = true;
        }
        return evicted ? { hasOldest: false } : {};
    }
    /** Fallback for the WebSocket tail. Each poll overlaps the last by 3 seconds to include late entries. */
    async poll() {
        try {
            const end = now();
            this.pending.push(...(await queryLogs({
                query: this.query,
                start: this.polledUntil - 3n * SECOND,
                end,
                limit: POLL_LIMIT,
                direction: 'backward',
            }, this.abort.signal)));
            this.polledUntil = end;
            if (this.state.value.tailError)
                this.update({ tailError: '' });
            this.flushPending();
        }
        catch (error) {
            if (!isAbort(error))
                this.update({ tailError: errorMessage(error) });
        }
    }
    /** Applies `change` and publishes the entries of all pages. */
    publish(change) {
        this.update({ ...change, entries: this.pages.flatMap((page) => page.entries) });
    }
    update(change) {
        if (!this.abort.signal.aborted)
            this.state.value = { ...this.state.value, ...change };
    }
}
