import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The timeline of a run: how long each rank logged, and what happened when. */
import { queryLogs } from './api';
import { STATES, formatMoment, showRunLines } from './diagnosis';
import { useLoad } from './load';
import { quote } from './logql';
import { Failure } from './report';
const MAX_LANES = 16;
const MAX_MOMENTS = 30;
/** The events of the monitor that no line of the run tells. */
const EVENTS = {
    waiting: 'Waiting for its platform to start it',
    stalled: 'Skald reported it as stalled or lost',
    diverged: 'Skald reported it as diverged',
    interrupted: 'Restarted after a failure',
    resumed: 'Resumed',
};
const isFault = ({ kind, recovered }) => kind !== 'follow_up' && !recovered;
async function loadEvents({ id, by }, span, abort) {
    const query = `{__event__="run"} | json id, by_key="by", event | id=${quote(id)} | by_key=${quote(by)}`;
    const entries = await queryLogs({ query, ...span, limit: MAX_MOMENTS, direction: 'backward' }, abort);
    return entries
        .filter(({ fields }) => Object.hasOwn(EVENTS, fields.event))
        .map(({ ts, fields }) => ({
        time: new Date(Number(ts.slice(0, -6))).toISOString(),
        text: EVENTS[fields.event],
    }));
}
export function Timeline({ report, span }) {
    const { value: events = [], error } = useLoad((abort) => loadEvents(report, span, abort), [report.id, report.last]);
    const findings = report.findings.slice(0, MAX_MOMENTS);
    const moments = [
        { time: report.first, text: 'First line' },
        ...findings.map((finding) => ({
            time: finding.time,
            text: `${finding.worker && `${finding.worker}: `}${finding.message}${finding.recovered ? ' (recovered)' : ''}`,
            isFault: isFault(finding),
        })),
        ...events,
        { time: report.last, text: 'Last line' },
    ].sort((a, b) => Date.parse(a.time) - Date.parse(b.time));
    const first = Date.parse(report.first);
    const length = Date.parse(report.last) - first;
    const position = (time) => `${Math.max(0, Math.min(100, (100 * (Date.parse(time) - first)) / length))}%`;
    const workers = report.workers.length ? report.workers : [{ name: '', last: report.last, state: null }];
    const isAtFault = ({ state }) => Number(!!state && state !== 'follow_up');
    const lanes = workers.length > MAX_LANES
        ? workers.toSorted((a, b) => isAtFault(b) - isAtFault(a)).slice(0, MAX_LANES)
        : workers;
    return (_jsxs("section", { class: "timeline", "aria-label": "Timeline", children: [_jsx("h2", { children: "Timeline" }), _jsx(Failure, { name: "What the monitor reported", error: error }), length >= 1000 && (_jsx("div", { class: "lanes", role: "img", "aria-label": "How long each rank logged. The list below has the times.", children: lanes.map(({ name, last }) => (_jsxs("div", { children: [_jsx("span", { children: name || 'all lines' }), _jsxs("div", { class: "lane", children: [last && _jsx("i", { style: { width: position(last) } }), findings
                                    .filter(({ worker }) => worker === name || !worker || !name)
                                    .map((finding) => (_jsx("b", { class: isFault(finding) ? 'fault' : '', title: `${STATES[finding.kind]}: ${finding.message}`, style: { left: position(finding.time) } })))] })] }, name))) })), workers.length > MAX_LANES && (_jsxs("p", { class: "muted", children: [MAX_LANES, " of ", workers.length, " ranks are drawn, those at fault first."] })), _jsx("ol", { children: moments.map(({ time, text, isFault }) => (_jsxs("li", { children: [_jsx("button", { class: "link", title: "Show the lines at this time", onClick: () => showRunLines(report, report.context_query, time), children: formatMoment(time, span) }), _jsx("span", { class: isFault ? 'errors' : '', children: text })] }))) })] }));
}
