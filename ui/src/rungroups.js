import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
import { formatHours } from './diagnosis';
import { formatCount } from './histogram';
import { formatShare } from './report';
import { Outcome } from './runs';
import { PROBLEMS, categoryName, groupNames, groupRuns } from './runtable';
/** Problems come first. */
export function groupByCause(runs) {
    const isHarmless = ({ members }) => Number(!PROBLEMS.includes(members[0].status));
    return groupRuns(runs, ({ status, category, signature }) => `${status} ${category} ${signature}`)
        .map(([key, members]) => ({ key, members, title: _jsx(Outcome, { run: members[0], text: members[0].signature }) }))
        .sort((a, b) => isHarmless(a) - isHarmless(b));
}
/** Returns the groups of `summary` in its order, and then those that only `runs` have, because they are newer. */
export function groupAsSummary(runs, { group_by: by, groups }) {
    const members = new Map(groupRuns(runs, (run) => groupNames(run)[by]));
    const sumsByName = new Map(groups.map((sums) => [sums.name, sums]));
    return [...new Set([...sumsByName.keys(), ...members.keys()])].map((key) => {
        const sums = sumsByName.get(key);
        const title = (_jsxs("span", { children: [_jsx("b", { children: (by === 'category' ? categoryName(key) : key) || `${by} not known` }), " ", sums && _jsx(Losses, { ...sums })] }));
        return { key, members: members.get(key) ?? [], total: sums?.runs, title };
    });
}
function Losses({ suspicion, failed, hung, gpu_hours, lost_gpu_hours, hung_gpu_hours }) {
    const parts = [
        failed && `${formatCount(failed)} failed`,
        hung && `${formatCount(hung)} hung`,
        gpu_hours && `${formatHours(lost_gpu_hours)} of ${formatHours(gpu_hours)} GPU hours lost`,
        hung_gpu_hours && `${formatHours(hung_gpu_hours)} in hangs`,
    ];
    return (_jsxs(_Fragment, { children: [suspicion?.is_suspect && (_jsxs(_Fragment, { children: [_jsx("b", { class: "run-status is-failed", children: "suspect" }), " ", suspicion.failures, " distinct failures of ", suspicion.sources, ' ', "owners or programs, where ", suspicion.expected.toFixed(1), " were expected.", ' '] })), _jsx("span", { class: "muted", children: parts.filter(Boolean).join(' · ') })] }));
}
export function LostHours({ gpu_hours: hours, lost_gpu_hours: lost, unmetered }) {
    if (!hours)
        return null;
    return (_jsxs("p", { class: "run-totals", children: [_jsxs("b", { children: [formatHours(lost), " of ", formatHours(hours), " GPU hours (", formatShare(lost, hours), ") were lost."] }), ' ', "Lost are all hours of a failed run, and those since a hang began.", ' ', unmetered > 0 && `No scheduler told the GPU hours of ${formatCount(unmetered)} of the runs.`] }));
}
