/** Fetches the pages of a log query. Each request covers one time window, so that a slow search shows progress. */
import { signal } from '@preact/signals';
import { ApiError, fetchEntries, isTimeout } from './api';
import { MS, SECOND, now } from './time';
import { WindowSizer } from './window';
/** A page fails after this many timeouts or limit errors, each with a shorter window. */
const MAX_ATTEMPTS = 4;
/** Returns the cursor just after all entries with timestamp `ts`. */
export const cursorAfter = (ts) => String(BigInt(ts) + 1n);
/** A cursor is a timestamp, followed by a key if it lies between entries with that timestamp. */
const cursorTime = (cursor) => BigInt(cursor.split('.')[0]);
const lengthMs = ({ start, end }) => Number((end - start) / MS);
export class Pager {
    query;
    span;
    live;
    /** The distinct warnings of all pages so far. */
    warnings = signal([]);
    windows = new WindowSizer();
    /** A `live` pager ignores `span.end` and extends to the current time. */
    constructor(
    /** It may be narrowed between two pages. */
    query, span, live) {
        this.query = query;
        this.span = span;
        this.live = live;
    }
    /** Fetches the page after `cursor`, or the first page if `cursor` is empty. It may be empty even if more follow. */
    async fetch(direction, cursor, limit, abort) {
        for (let attempt = 1;; attempt++) {
            const range = { start: this.span.start, end: this.live ? now() + SECOND : this.span.end };
            const window = this.nextWindow(range, direction, cursor);
            try {
                return await this.fetchWindow(range, window, direction, cursor, limit, abort);
            }
            catch (error) {
                // The server has accepted the same query before, so this window has probably grown beyond one of its limits.
                const isOverLimit = cursor !== '' && error instanceof ApiError && error.status === 400;
                if (!(isTimeout(error) || isOverLimit) || !this.canSplit(direction))
                    throw error;
                this.windows.recordTimeout(lengthMs(window));
                if (attempt === MAX_ATTEMPTS)
                    throw error;
            }
        }
    }
    addWarnings(warnings) {
        if (warnings.length)
            this.warnings.value = [...new Set([...this.warnings.value, ...warnings])];
    }
    async fetchWindow(range, window, direction, cursor, limit, abort) {
        // The cursor bounds the near side of the window, because it can lie within a timestamp.
        const bounds = direction === 'forward' ? { ...range, end: window.end } : { ...range, start: window.start };
        const request = { query: this.query, ...bounds, limit, direction, cursor };
        const started = performance.now();
        const { entries, next, warnings } = await fetchEntries(request, abort);
        abort.throwIfAborted();
        this.addWarnings(warnings);
        // The server stops at the limit, so the time of a full page does not depend on the window.
        const isFull = next !== '';
        if (!isFull && this.canSplit(direction))
            this.windows.recordResponse(performance.now() - started);
        if (direction === 'forward') {
            const newerCursor = next || (window.end === range.end ? '' : String(window.end));
            const page = { entries: entries.reverse(), newerCursor, olderCursor: cursor };
            return { page, isFull, searched: { ...window, end: isFull ? cursorTime(next) : window.end } };
        }
        const newerCursor = cursor || (entries.length ? cursorAfter(entries[0].ts) : String(window.start));
        const olderCursor = next || (window.start === range.start ? '' : String(window.start));
        const page = { entries, newerCursor, olderCursor };
        return { page, isFull, searched: { ...window, start: isFull ? cursorTime(next) : window.start } };
    }
    /** Returns the part of `range` to search next. It begins at `cursor` and extends in `direction`. */
    nextWindow(range, direction, cursor) {
        const remaining = { ...range };
        if (cursor) {
            const time = cursorTime(cursor);
            if (direction === 'forward' && time > range.start)
                remaining.start = time;
            if (direction === 'backward' && time < range.end)
                remaining.end = time;
        }
        const length = this.windows.nextLength(lengthMs(remaining));
        if (length === lengthMs(remaining) || !this.canSplit(direction))
            return remaining;
        const nanos = BigInt(length) * MS;
        if (direction === 'forward')
            return { start: remaining.start, end: remaining.start + nanos };
        return { start: remaining.end - nanos, end: remaining.end };
    }
    /** Returns false if windows would change the meaning of the query. */
    canSplit(direction) {
        // A trailing `[range]` counts from the `end` parameter, which only forward windows move.
        return direction === 'backward' || !this.query.trimEnd().endsWith(']');
    }
}
