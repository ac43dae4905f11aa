import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Parts of an item of the Alerts page: the controls of a subscription, and what was sent. */
import { may } from './api';
import { saveText } from './download';
import { formatCount } from './histogram';
import { ViewLink } from './link';
import { useAction } from './load';
import { LogText } from './logtext';
import { deleteGroup, exportGroup, fetchGroup, muteGroup, } from './ruler';
import { utc } from './state';
import { MUTED_ANNOTATION, fromAnnotations } from './subscription';
import { MS, formatAgo, formatShort, parseTime } from './time';
import { parseView } from './view';
const HOUR_MS = 3_600_000;
const FOREVER = new Date('2200-01-01T00:00:00Z');
const MUTE_HOURS = { 'for an hour': 1, 'for a day': 24, 'for a week': 168, 'until unmuted': Infinity };
/** Returns `muted` and until when, or nothing if the rule is not muted. */
export function muting(rule) {
    const until = Date.parse(rule.annotations?.[MUTED_ANNOTATION] ?? '');
    if (!(until > Date.now()))
        return '';
    return until >= +FOREVER ? 'muted' : `muted until ${formatShort(BigInt(until) * MS, utc.value)}`;
}
export function Controls({ rule, onEdit }) {
    const { name } = rule.group;
    const subscription = fromAnnotations(rule.annotations);
    const { run, error, isRunning } = useAction();
    const mute = (event) => {
        const select = event.currentTarget;
        const until = Math.min(Date.now() + Number(select.value) * HOUR_MS, +FOREVER);
        select.value = '';
        void run(() => muteGroup(name, new Date(until)));
    };
    const remove = () => confirm(`Delete “${rule.name}” for everybody?`) && run(() => deleteGroup(name));
    return (_jsxs(_Fragment, { children: [_jsxs("span", { class: "links", role: "group", "aria-disabled": isRunning, children: [may('rules') && (_jsxs(_Fragment, { children: [subscription && _jsx("button", { onClick: () => run(() => fetchGroup(name).then(onEdit)), children: "Edit" }), muting(rule) ? (_jsx("button", { onClick: () => run(() => muteGroup(name)), children: "Unmute" })) : (_jsxs("select", { "aria-label": "Mute", onChange: mute, children: [_jsx("option", { value: "", children: "Mute\u2026" }), Object.entries(MUTE_HOURS).map(([label, hours]) => (_jsx("option", { value: hours, children: label })))] })), _jsx("button", { onClick: remove, children: "Delete" })] })), _jsx("button", { onClick: () => run(async () => saveText(await exportGroup(name), `${name}.yaml`)), children: "Export YAML" })] }), error && (_jsx("div", { class: "errors", role: "alert", children: error }))] }));
}
/** Returns a warning for each channel that notifications are waiting for. */
export function deliveryWarnings({ notifications }) {
    const failing = notifications.filter(({ status, error }) => status === 'retrying' && error);
    return [
        ...new Set(failing.map(({ channel, error }) => `Channel ${channel} is failing, and is retried: ${error}`)),
    ];
}
const STATUS_NAMES = { pending: 'waiting for', retrying: 'retrying', sent: 'sent to', failed: 'not delivered to' };
/** The messages of one rule, of which there is at least one. All but the first are folded. */
export function Messages({ messages: [first, ...others] }) {
    const undelivered = others.filter(({ status }) => status !== 'sent').length;
    return (_jsxs(_Fragment, { children: [_jsx(Message, { ...first }), others.length > 0 && (_jsxs("details", { children: [_jsxs("summary", { children: [formatCount(others.length), " more", undelivered > 0 && _jsxs("span", { class: "errors", children: [", ", formatCount(undelivered), " not delivered"] })] }), others.map((message) => (_jsx(Message, { ...message }, message.id)))] }))] }));
}
function Message({ summary, count, view, channel, status, error, fired_at }) {
    const firedAt = parseTime(fired_at, 0n) ?? 0n;
    const text = _jsx(LogText, { text: summary || 'Message' });
    return (_jsxs("div", { class: "message", children: [view ? _jsx(ViewLink, { change: parseView(view), children: text }) : text, count > 1 && ` and ${formatCount(count - 1)} more`, ' ', _jsxs("span", { class: error || status === 'failed' ? 'errors' : 'muted', title: formatShort(firedAt, utc.value), children: [formatAgo(firedAt), ", ", STATUS_NAMES[status], " ", channel, error && `: ${error}`] })] }));
}
