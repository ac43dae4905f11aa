import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The page of one run: its diagnosis, tasks, timeline, curves, ranks and nodes. */
import { queryLogs } from './api';
import { Curves } from './curves';
import { Findings, Progress, Ranks, Tasks, compare, rangeOfRuns, showRunLines, toNanos, } from './diagnosis';
import { pageView } from './header';
import { formatCount } from './histogram';
import { ViewLink, WebLink } from './link';
import { useLoad } from './load';
import { LogText } from './logtext';
import { Failure, Pending, Warnings, useReport } from './report';
import { Outcome } from './runs';
import { RECENT } from './runlink';
import { findBaseline } from './runtable';
import { view } from './state';
import { quoteValue } from './terms';
import { formatAgo, formatDuration } from './time';
import { Timeline } from './timeline';
/** A run that has failed may be retried. */
const REFRESH_INTERVALS_MS = {
    running: 5000,
    waiting: 15_000,
    retrying: 15_000,
    diverged: 15_000,
    stalled: 15_000,
    lost: 60_000,
    stopped: 60_000,
    failed: 60_000,
};
const LAST_LINES = 10;
export function RunPage() {
    const [, by = '', id = view.value.run] = view.value.run.match(/^([^=]*)=(.*)$/s) ?? [];
    const { report, error, span } = useReport('api/v1/runs/diagnosis', () => ({ run: id, by }), [id, by], ({ status }) => REFRESH_INTERVALS_MS[status] ?? 0);
    // The address may have an alias.
    const name = report?.id ?? id;
    return (_jsxs("div", { class: "run-page", children: [_jsx(ViewLink, { change: pageView('runs'), children: "\u2190 All runs" }), _jsxs("h2", { class: "run-title", children: [name, " ", report && !name.includes(report.job_name) && `${report.job_name} `, report && _jsx(Outcome, { run: report, text: "" })] }), !report && error?.includes('there is no run') ? (_jsx(NotFound, { id: id })) : !report ? (_jsx(Pending, { name: "This run", error: error })) : (_jsxs(_Fragment, { children: [_jsx(Actions, { report: report }), _jsx(PlatformState, { report: report }), _jsx(OtherTools, { report: report }), _jsx(Failure, { name: "This run", error: error, isStale: true }), _jsx(Warnings, { warnings: report.warnings }), _jsx(Findings, { report: report, span: span }), report.tasks.length > 0 && (_jsxs("section", { children: [_jsx("h2", { children: "Tasks" }), _jsx(Tasks, { report: report, span: span })] })), report.findings.every(({ recovered }) => recovered) && _jsx(LastLines, { report: report }), _jsx(Timeline, { report: report, span: span }), _jsx(Nodes, { report: report }), report.workers.length > 0 && (_jsxs("section", { children: [_jsx("h2", { children: "Ranks" }), _jsx("div", { class: "table-scroll", tabIndex: 0, children: _jsx(Ranks, { report: report, span: span }) })] })), (report.loss !== null || report.status === 'diverged') && (_jsx(Curves, { runs: [{ name, query: report.query }], range: rangeOfRuns([report]) }))] }))] }));
}
function NotFound({ id }) {
    return (_jsxs("div", { role: "alert", children: [_jsx("p", { children: "No run that you may see has this ID or name in this time range. Its first lines may not have arrived yet, or it may be older. MLflow prints its ID and name only when a run ends." }), _jsx("p", { class: "run-actions", children: _jsx(ViewLink, { change: { tab: 'lines', query: quoteValue(id), range: RECENT }, children: "Search the lines of the last 30 days for it" }) })] }));
}
function OtherTools({ report: { id, links = {}, aliases: names = [] } }) {
    const aliases = names.filter((name) => name !== id);
    if (!aliases.length && !Object.keys(links).length)
        return null;
    return (_jsxs("p", { class: "run-actions", children: [Object.entries(links).map(([tool, url]) => (_jsx(WebLink, { url: url, name: tool }))), aliases.length > 0 && _jsxs("span", { class: "muted", children: ["Also known as ", aliases.join(', ')] })] }));
}
function PlatformState({ report: { platform } }) {
    if (!platform)
        return (_jsxs("p", { class: "muted", children: ["This status is inferred from the log. With ", _jsx("code", { children: "skald push --exec" }), " or the collector, the platform reports it."] }));
    const { name, state, reason, message, exit_code, schedule } = platform;
    const words = [state, reason, exit_code != null && `exit code ${exit_code}`].filter(Boolean).join(', ');
    return (_jsxs("p", { class: "run-actions", children: [_jsxs("span", { children: [_jsxs("b", { children: [name || 'Platform', ":"] }), " ", words, message && `. ${message}`] }), schedule && (_jsxs(ViewLink, { title: "List the runs of this schedule", change: { ...pageView('runs'), runGroup: '', runStatus: '', runCategory: '', runSearch: schedule }, children: ["Schedule ", schedule] }))] }));
}
function LastLines({ report: { context_query: query, first, last } }) {
    const { value: entries, error } = useLoad((abort) => queryLogs({ query, start: toNanos(first), end: toNanos(last) + 1n, limit: LAST_LINES, direction: 'backward' }, abort), [query, last]);
    return (_jsxs("section", { "aria-label": "Last lines", children: [_jsxs("h2", { children: ["Last lines ", _jsx("span", { class: "muted", children: formatAgo(toNanos(last)) })] }), _jsx(Failure, { error: error }), _jsx("pre", { class: "last-lines", hidden: !!error, children: entries?.toReversed().map(({ line }) => (_jsx("div", { children: _jsx(LogText, { text: line.trimEnd(), compact: true }) }))) })] }));
}
function Actions({ report }) {
    const { runKey } = view.value;
    const { report: list, error } = useReport('api/v1/runs', () => ({ by: runKey }), [runKey]);
    const baseline = list && findBaseline(report, list.runs);
    const settings = Object.entries(report.settings).map((pair) => pair.join('='));
    const facts = [
        report.progress?.position,
        report.service,
        report.duration_seconds && formatDuration(report.duration_seconds),
        ...settings.slice(0, 6),
    ];
    return (_jsxs("div", { class: "run-actions", children: [report.progress?.fraction != null && _jsx(Progress, { run: report }), _jsx("span", { class: "muted", children: facts.filter(Boolean).join(' · ') }), _jsxs("button", { class: "link", onClick: () => showRunLines(report, report.context_query), children: ["Show all ", formatCount(report.lines), " lines"] }), baseline && (_jsxs("button", { class: "link", onClick: () => compare(report, report.context_query, baseline.context_query, baseline), children: ["Compare with ", baseline.id, " (", baseline.status, ")"] })), _jsx(Failure, { name: "Runs to compare with", error: error })] }));
}
/** The nodes at fault come first. */
function Nodes({ report: { node, nodes, failed_nodes } }) {
    const names = [...new Set([node, ...failed_nodes, ...nodes])].filter(Boolean);
    if (!names.length)
        return null;
    return (_jsxs("section", { children: [_jsx("h2", { children: "Nodes" }), _jsx("ul", { class: "nodes", children: names.map((name) => (_jsxs("li", { children: [_jsx(ViewLink, { title: "List the runs on this node", change: {
                                ...pageView('runs'),
                                runGroup: '',
                                runStatus: '',
                                runCategory: '',
                                runSearch: `node=${name}`,
                            }, children: name }), (name === node || failed_nodes.includes(name)) && (_jsxs("span", { class: "errors", children: [" ", name === node ? 'cause' : 'went down'] }))] }, name))) })] }));
}
