import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The diagnosis of one run, from `/api/v1/runs/diagnosis`: its cause, its follow-up errors, and its tasks or ranks. */
import { rfc3339ToNanos } from './api';
import { formatCount } from './histogram';
import { StackTrace } from './stacktrace';
import { navigate, utc } from './state';
import { formatDuration, formatTimeInput, needsDate } from './time';
export const STATES = {
    error: 'failed first',
    unexplained: 'exited',
    killed: 'killed',
    silent: 'went silent',
    nan: 'NaN first',
    follow_up: 'follow-up',
};
/** What a status means if there is no finding to show. */
const EXPLANATIONS = {
    running: 'The run is still logging, and has no error that it did not recover from.',
    succeeded: 'The run completed.',
    stopped: 'The run no longer logs, and no line says whether it completed or failed.',
};
export const toNanos = (time) => BigInt(rfc3339ToNanos(time));
export const formatMoment = (time, span) => formatTimeInput(toNanos(time), utc.value).slice(needsDate(span, utc.value) ? 0 : 11);
export const formatHours = (hours) => (hours < 100 ? hours.toFixed(2) : formatCount(Math.round(hours)));
export const runRange = (run) => ({ from: String(toNanos(run.first)), to: String(toNanos(run.last) + 1n) });
/** Returns the range of all lines of `runs`, including those to come. */
export function rangeOfRuns(runs) {
    const ranges = runs.map(runRange);
    const to = runs.some(({ status }) => status === 'running')
        ? 'now'
        : ranges
            .map(({ to }) => to)
            .sort()
            .at(-1);
    return { from: ranges.map(({ from }) => from).sort()[0], to };
}
export const runKey = ({ by, id }) => `${by}=${id}`;
/** Shows the lines in the order in which the run wrote them, and scrolls to the one at `time`. */
export const showRunLines = (run, query, time) => navigate({
    tab: 'lines',
    query,
    range: runRange(run),
    order: 'oldest',
    marks: 'off',
    at: time ? String(toNanos(time)) : '',
});
export function compare(run, query, baseline, baselineRun = run) {
    const { from: baselineFrom, to: baselineTo } = runRange(baselineRun);
    navigate({ tab: 'compare', query, range: runRange(run), baseline, baselineFrom, baselineTo });
}
export function ErrorCount({ run, query, errors }) {
    const show = () => showRunLines(run, `${query} | detected_level=~"error|critical|fatal"`);
    return errors ? (_jsx("button", { class: "errors", title: "Show the error lines", onClick: show, children: formatCount(errors) })) : (_jsx(_Fragment, { children: "\u2013" }));
}
export function Progress({ run: { progress, last } }) {
    if (!progress)
        return null;
    const { position, fraction, seconds_left } = progress;
    const isOverdue = (Date.now() - Date.parse(last)) / 1000 > Math.max(60, seconds_left ?? 0);
    return (_jsxs("span", { class: "run-progress", title: position, children: [fraction !== null && _jsx("progress", { "aria-label": "Progress", value: fraction }), fraction === null ? position : `${Math.floor(100 * fraction)}%`, !!seconds_left && (isOverdue ? ', overdue' : `, ${formatDuration(seconds_left)} left`)] }));
}
const VERDICTS = {
    retry: 'Retry.',
    retry_elsewhere: 'Retry on another node.',
    fix_first: 'Fix it before you retry.',
    unknown: 'The logs do not tell whether a retry would help.',
};
/** What to do, where the cause occurred, how sure it is, and what the scheduler says. */
function Circumstances({ run }) {
    const lost = run.lost_gpu_hours ? `, ${formatHours(run.lost_gpu_hours)} of them lost` : '';
    const sentences = [
        run.node && `The cause occurred on ${run.node}.`,
        run.confidence &&
            run.confidence !== 'high' &&
            `No line states both the cause and its category, so the confidence is ${run.confidence}.`,
        run.seen && `Seen ${run.seen.times} times, first on ${run.seen.first.slice(0, 10)}.`,
        run.owner && `Job ${run.job_name} of ${run.owner}.`,
        run.failed_nodes.length && `It was requeued after a failure of ${run.failed_nodes.join(', ')}.`,
        run.gpus && `${formatHours(run.gpu_hours)} GPU hours${lost}.`,
    ].filter(Boolean);
    return (_jsxs(_Fragment, { children: [run.verdict && (_jsxs("p", { class: "verdict", children: [_jsx("b", { children: VERDICTS[run.verdict] }), " ", run.advice, ' ', run.link && (_jsx("a", { href: run.link, rel: "noreferrer", children: "More about this failure" }))] })), sentences.length > 0 && _jsx("p", { class: "muted", children: sentences.join(' ') })] }));
}
const hasOthers = ({ workers }) => workers.filter(({ lines }) => lines).length > 1;
export function Findings({ report, span }) {
    const { findings, workers } = report;
    const causes = findings.filter(({ kind, recovered }) => kind !== 'follow_up' && !recovered);
    const followUps = findings.filter(({ kind }) => kind === 'follow_up');
    const describe = ({ worker, message, time }) => (_jsxs(_Fragment, { children: [worker && _jsxs("b", { children: [worker, ": "] }), message, " ", _jsxs("span", { class: "muted", children: ["at ", formatMoment(time, span)] })] }));
    const explain = (finding) => {
        const worker = workers.find(({ name, lines }) => name === finding.worker && lines);
        return (_jsxs("article", { class: `finding${finding.recovered ? ' recovered' : ''}`, children: [_jsxs("h3", { children: [finding === causes[0] && !finding.worker && report.task && _jsxs("b", { children: [report.task, ": "] }), finding.recovered && 'Recovered from ', finding.kind === 'unexplained' && !finding.recovered && 'Cause unknown: ', describe(finding)] }), finding === causes[0] && _jsx(Circumstances, { run: report }), !finding.message.endsWith(finding.text) && _jsx(StackTrace, { text: finding.text }), _jsxs("p", { class: "run-actions", children: [_jsx("button", { class: "link", onClick: () => showRunLines(report, report.context_query, finding.time), children: "Show in the run\u2019s lines" }), worker && hasOthers(report) && (_jsxs("button", { class: "link", onClick: () => compare(report, worker.query, worker.others_query), children: ["Compare ", worker.name, " with the others"] }))] })] }));
    };
    return (_jsxs("section", { class: "findings", "aria-label": `Diagnosis of ${report.id}`, children: [findings.every(({ recovered }) => recovered) && _jsx("p", { children: EXPLANATIONS[report.status] }), causes.map(explain), !causes.length && _jsx(Circumstances, { run: report }), followUps.length > 0 && (_jsxs("div", { class: "follow-ups", children: [_jsx("h3", { children: "Follow-up errors" }), followUps.map((finding) => (_jsxs("details", { children: [_jsx("summary", { children: describe(finding) }), _jsx("pre", { children: finding.text })] })))] })), findings.filter(({ recovered }) => recovered).map(explain)] }));
}
export function Tasks({ report, span }) {
    const describe = ({ number, status, reason, first, last }) => (_jsxs("div", { children: [_jsxs("span", { class: "muted", children: ["Try ", number] }), " ", _jsx("b", { class: `run-status is-${status}`, children: status }), reason && `${reason} `, _jsxs("span", { class: "muted", children: [formatMoment(first, span), ", ", formatDuration((Date.parse(last) - Date.parse(first)) / 1000)] })] }));
    return (_jsx("ul", { class: "tasks", "aria-label": `Tasks of ${report.id}`, children: report.tasks.map(({ name, cause, query, tries }) => (_jsxs("li", { children: [_jsx("button", { class: "link", title: "Show the lines of this task", onClick: () => showRunLines(report, query), children: name }), _jsxs("div", { children: [tries.map(describe), cause] })] }, name))) }));
}
export function Ranks({ report, span }) {
    return (_jsxs("table", { "aria-label": `Ranks of ${report.id}`, children: [_jsx("thead", { children: _jsxs("tr", { children: [_jsx("th", { children: "Rank" }), _jsx("th", { children: "State" }), _jsx("th", { class: "optional", children: "Host" }), _jsx("th", { class: "number", children: "Step" }), ['Last line', 'Lines', 'Error lines', 'Other ranks'].map((name) => (_jsx("th", { class: "number optional", children: name })))] }) }), _jsx("tbody", { children: report.workers.map((worker) => (_jsxs("tr", { children: [_jsx("td", { children: _jsx("button", { class: "link", onClick: () => showRunLines(report, worker.query), children: worker.name }) }), _jsx("td", { class: worker.state && worker.state !== 'follow_up' ? 'errors' : 'muted', children: worker.state ? STATES[worker.state] : '–' }), _jsx("td", { class: "optional", children: worker.host }), _jsx("td", { class: "number", children: worker.step ?? '–' }), _jsx("td", { class: "number optional", children: worker.last ? formatMoment(worker.last, span) : '–' }), _jsx("td", { class: "number optional", children: formatCount(worker.lines) }), _jsx("td", { class: "number optional", children: _jsx(ErrorCount, { run: report, query: worker.query, errors: worker.errors }) }), _jsx("td", { class: "number optional", children: hasOthers(report) && worker.lines > 0 && (_jsx("button", { class: "link", onClick: () => compare(report, worker.query, worker.others_query), children: "Compare" })) })] }, worker.name))) })] }));
}
