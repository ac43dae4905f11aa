import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Links from a line and from a search to the page of a run. */
import { request } from './api';
import { contextQuery } from './context';
import { runKey, runRange } from './diagnosis';
import { Icon } from './icons';
import { ViewLink } from './link';
import { useLoad } from './load';
import { Failure } from './report';
import { Outcome } from './runs';
import { resolveRange } from './time';
import { translate } from './translation';
/** Where a run is looked for by its ID. `/runs/ID` does the same. */
export const RECENT = { from: 'now-30d', to: 'now' };
/** The ID of an MLflow run, a name that MLflow has made up, or the ID of a DAG run. */
const RUN_ID = /^([0-9a-f]{32}|[a-z]+-[a-z]+-\d{1,3}|\S+__\d{4}-\d\d-\d\dT\S+)$/;
/** Returns nothing if there is no such run. */
const diagnose = (params, abort) => request('api/v1/runs/diagnosis', params, { signal: abort }).then((response) => response.json(), (error) => {
    if (!error.message.startsWith("invalid parameter 'run'"))
        throw error;
});
function runPage(run) {
    const range = runRange(run);
    // The server limits the length of a range.
    const isRecent = BigInt(range.from) > resolveRange(RECENT).start;
    return { tab: 'runs', run: runKey(run), range: isRecent ? { ...range, to: 'now' } : range };
}
/** A link to the run of `entry`, if it has one. */
export function RunOfLine({ entry }) {
    const query = entry.isTailed ? '' : contextQuery(entry);
    const start = BigInt(entry.ts);
    const { value: run, error } = useLoad(async (abort) => (query ? diagnose({ query, start, end: start + 1n }, abort) : undefined), [query, entry.ts]);
    if (!run)
        return _jsx(Failure, { name: "Run of this line", error: error });
    return (_jsxs(ViewLink, { class: "", change: runPage(run), title: run.cause, children: [_jsx(Icon, { name: "right" }), "Run ", run.id, " (", run.status, ")"] }));
}
/** Names the run whose ID or alias `text` is, also if it is older than the time range of the search. */
export function RunOfSearch({ text }) {
    const { value: run, error, isLoading, } = useLoad(async (abort) => {
        if (!RUN_ID.test(text))
            return undefined;
        const span = resolveRange(RECENT);
        // Most such searches are for a trace. With the ID in the query, the indexes rule out a run.
        const { query } = await translate(text.includes(':') ? `"${text.split('/').at(-1)}"` : text, span);
        return diagnose({ query, ...span, run: text }, abort);
    }, [text]);
    if (!run || isLoading)
        return _jsx(Failure, { name: "Whether this names a run", error: error });
    // A trace ID looks like that of an MLflow run, so the server also names a service that has merely logged it.
    const isNamed = [run.id, ...(run.aliases ?? [])].some((name) => name.includes(text));
    if (!isNamed && !run.platform && run.loss === null)
        return null;
    return (_jsxs("p", { class: "alternative", role: "status", children: ["This names the run ", _jsx(ViewLink, { change: runPage(run), children: run.id }), ": ", _jsx(Outcome, { run: run, text: run.cause })] }));
}
