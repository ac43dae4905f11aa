/** Shows a stack trace that is stored line by line as one row, which reads downwards. */
import { useSignal } from '@preact/signals';
import { useEffect, useMemo } from 'preact/hooks';
import { get } from './api';
import { appendStage, quote, transformingStages } from './logql';
/** The server is asked only about lines with a match. Each trace has some, and few other lines do. */
const TRACE_HINT = String.raw `Traceback \(|File \\?".*, line |(\s\s|\t|\\t)at \S|\w(Error|Exception)(: |$)|Caused by|panic(:|ked)|goroutine \d|\.go:\d+ \+0x|terminate called|what\(\):|frame #|@ +0x`;
const HINT = new RegExp(TRACE_HINT);
/** Lets a trace arrive completely, and limits the requests of a live tail. */
const REQUEST_INTERVAL_MS = 1000;
const MAX_ASKED = 1000;
/** The entry whose row a record takes over. The row stays open if it was. */
export const replacedEntries = new WeakMap();
const mayBeLoose = ({ line }) => !/\n./.test(line) && HINT.test(line);
const isInStream = (entry, stream) => Object.entries(stream).every(([name, value]) => (entry.stream[name] ?? entry.fields[name]) === value);
/** The records of the entries that one query has returned. */
class Records {
    query;
    asked = new WeakSet();
    /** The record that an entry is a part of, by the entry's timestamp and line. */
    parts = new Map();
    isBusy = false;
    abort = new AbortController();
    /** Why some traces are shown line by line. */
    error;
    constructor(query) {
        this.query = query;
    }
    /** Asks about the new ones of `entries`, which are newest first. Calls `onChange` when that is worth doing again. */
    async update(entries, onChange) {
        if (this.isBusy)
            return;
        const unknown = entries.filter((entry) => !this.asked.has(entry));
        const loose = unknown.filter((entry) => mayBeLoose(entry) && !this.find(entry));
        for (const entry of unknown)
            this.asked.add(entry);
        if (!loose.length)
            return;
        this.isBusy = true;
        this.error = undefined;
        const params = {
            query: appendStage(this.query, `|~ ${quote(TRACE_HINT)}`),
            start: BigInt(loose.at(-1).ts),
            end: BigInt(loose[0].ts) + 1n,
            limit: MAX_ASKED,
        };
        const answer = await get('api/v1/records', this.abort.signal, params).catch((error) => void (this.error = error.message));
        this.forgetAllBut(entries);
        for (const record of answer?.records ?? [])
            this.add(record, entries);
        onChange();
        await new Promise((resolve) => setTimeout(resolve, REQUEST_INTERVAL_MS));
        this.isBusy = false;
        onChange();
    }
    find = (entry) => this.parts.get(entry.ts + entry.line)?.find(({ stream }) => isInStream(entry, stream));
    add({ stream, values, level }, entries) {
        if (values.length < 2)
            return;
        const lines = new Set(values.map(([ts, text]) => ts + text));
        const shown = entries.findLast((entry) => lines.has(entry.ts + entry.line) && isInStream(entry, stream));
        const line = values.map(([, text]) => text.trimEnd()).join('\n');
        const fields = { ...shown?.fields, detected_level: level };
        const whole = { ts: shown?.ts ?? values[0][0], line, stream, fields };
        if (shown && !this.find(shown))
            replacedEntries.set(whole, shown);
        for (const [ts, text] of values)
            this.parts.set(ts + text, [whole, ...(this.parts.get(ts + text) ?? [])]);
    }
    forgetAllBut(entries) {
        const shown = new Set(entries.map(this.find));
        for (const [key, records] of this.parts)
            if (!records.some((whole) => shown.has(whole)))
                this.parts.delete(key);
    }
}
/** Returns the `entries` of `query`, with one entry in place of those of each trace. An empty `query` changes nothing. */
export function useRecords(entries, query) {
    const records = useMemo(() => new Records(query), [query]);
    const version = useSignal(0);
    useEffect(() => () => records.abort.abort(), [records]);
    useEffect(() => {
        if (query && !transformingStages(query).length)
            void records.update(entries, () => version.value++);
    }, [records, entries, version.value]);
    const joined = useMemo(() => [...new Set(entries.map((entry) => records.find(entry) ?? entry))], [records, entries, version.value]);
    return { entries: joined, error: records.error };
}
