import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/**
 * The lines of the whole time range with the highest or lowest values of a numeric field.
 *
 * LogQL cannot sort lines. This makes one pass from the newest line to the oldest, and asks for each page only the lines that
 * would displace one of the best so far. The server thus skips nearly all lines, by the field's column if it has one.
 */
import { signal, useSignal } from '@preact/signals';
import { useMemo } from 'preact/hooks';
import { INITIAL_STATE } from './feed';
import { fieldValue } from './line';
import { ViewLink } from './link';
import { useLoad } from './load';
import { appendStage, extractLogQuery, quote } from './logql';
import { parseQuantity } from './numbers';
import { Pager } from './pager';
import { Failure } from './report';
import { Rows } from './rows';
import { query, view } from './state';
import { resolveRange } from './time';
const RANKED_LINES = 100;
const PAGE_SIZE = 1000;
/** Reports the best lines after each page. `sign` is 1 for the highest values, and -1 for the lowest. */
async function rank(logQuery, name, sign, span, abort, report) {
    const lines = extractLogQuery(logQuery);
    const pager = new Pager(appendStage(lines, `|= regex(${quote(name)}, "[-+.0-9].*")`), span, false);
    let best = [];
    let cursor = '';
    do {
        const { page, searched } = await pager.fetch('backward', cursor, PAGE_SIZE, abort);
        const candidates = page.entries.flatMap((entry) => {
            const text = fieldValue(entry, name);
            const value = parseQuantity(text)?.value;
            return value === undefined ? [] : [{ entry, text, value }];
        });
        best = [...best, ...candidates].sort((a, b) => sign * (b.value - a.value)).slice(0, RANKED_LINES);
        const worst = best.at(RANKED_LINES - 1);
        if (worst)
            pager.query = appendStage(lines, `|= field(${quote(name + (sign > 0 ? '>' : '<') + worst.text)})`);
        cursor = page.olderCursor;
        const percent = Number((100n * (span.end - searched.start)) / (span.end - span.start));
        report({ entries: best.map(({ entry }) => entry), percent });
    } while (cursor);
}
const staticList = (entries) => ({
    state: signal({ ...INITIAL_STATE, entries, loading: '', hasNewest: true, hasOldest: true }),
    atNewest: false,
    pausedUntil: 0,
    loadOlder: async () => { },
    loadNewer: async () => { },
});
export function RankedLines() {
    const { sort, range } = view.value;
    const name = sort.replace(/^-/, '');
    const sign = sort.startsWith('-') ? 1 : -1;
    const progress = useSignal({ entries: [], percent: 0 });
    const { error, isLoading } = useLoad((abort) => {
        progress.value = { entries: [], percent: 0 };
        return rank(query.value, name, sign, resolveRange(range), abort, (next) => (progress.value = next));
    }, [query.value, sort, range]);
    const { entries, percent } = progress.value;
    const list = useMemo(() => staticList(entries), [entries]);
    const subject = `${entries.length} lines with the ${sign > 0 ? 'highest' : 'lowest'} ${name}`;
    let summary = `The ${subject} in the whole time range.`;
    if (error && !entries.length)
        summary = `The lines are ranked by ${name}.`;
    else if (isLoading || error)
        summary = `The ${subject} in ${percent}% of the time range so far.`;
    else if (!entries.length)
        summary = `The lines are ranked by ${name}, but none of this search has such a number.`;
    return (_jsxs("div", { class: "ranked", children: [_jsxs("p", { class: "note", children: [_jsx("span", { role: "status", children: summary }), " ", _jsx(ViewLink, { change: { sort: '' }, children: "Sort by time" })] }), _jsx(Failure, { name: "Ranking", error: error }), entries.length > 0 && _jsx(Rows, { feed: list, order: "given" })] }));
}
