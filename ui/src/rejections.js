import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The pushes that the distributors have rejected, from `/api/v1/rejections`. */
import { tenantAccess } from './account';
import { DEADLINE_MS, account, get, rfc3339ToNanos, tenant } from './api';
import { formatCount } from './histogram';
import { useLoad } from './load';
import { LogText } from './logtext';
import { formatAgo } from './time';
/** An account that is limited to some streams gets an empty list, whatever was rejected. */
export const maySeeRejections = () => !(account.value && tenantAccess(account.value, tenant.value)?.selectors.read);
export const useRejections = (isWanted, inputs, refreshMs = 0) => useLoad(async (abort) => (isWanted ? get('api/v1/rejections', abort) : undefined), [isWanted, inputs], { refreshMs, deadlineMs: DEADLINE_MS });
const countOf = (count, one, many = `${one}s`) => `${formatCount(count)} ${count === 1 ? one : many}`;
/** Says why the list may be incomplete, if it may. */
export const unknownDistributors = (list) => list?.unknown_distributors ? `${countOf(list.unknown_distributors, 'distributor')} did not answer` : undefined;
const EXCLUSION = /((^|[\s(])(-|NOT )|[\w.]*\s*![=~]\s*)("[^"]*"|\S+)/g;
const WORD = /[\p{L}\p{N}_./-]+/gu;
/**
 * Returns true if `search` asks for the stream that the rejection's example names. It must have the values of the labels
 * that it names too, or else any of the values. The empty search asks for all streams.
 */
export function concerns({ example }, search) {
    if (!search.trim())
        return true;
    const words = new Set(search.replace(EXCLUSION, ' ').toLowerCase().match(WORD));
    const labels = [...example.toLowerCase().matchAll(/(\w+)=\\?"([^"\\]+)/g)];
    const isAsked = ([, , value]) => !!value.match(WORD)?.every((word) => words.has(word));
    const named = labels.filter(([, name]) => words.has(name));
    return named.length ? named.every(isAsked) : labels.some(isAsked);
}
/** With `isPartial`, the counts lack the pushes of some distributors. */
export const Rejections = ({ rejections, isPartial }) => (_jsx("ul", { class: "rejections", children: rejections.map(({ tenant, reason, pushes, lines, setting, last, sender, example }) => (_jsxs("li", { children: [_jsx("b", { class: "errors", children: reason.replaceAll('_', ' ') }), ": ", isPartial && 'at least ', lines !== null && `${countOf(lines, 'line')} in `, countOf(pushes, 'push', 'pushes'), ", the last ", formatAgo(BigInt(rfc3339ToNanos(last))), " from", ' ', _jsx(LogText, { text: sender || 'an unknown sender' }), ".", setting && (_jsxs("div", { children: ["The setting to change is ", _jsx("code", { children: setting }), "."] })), _jsxs("details", { children: [_jsx("summary", { children: "The error that the sender got" }), _jsx("code", { children: _jsx(LogText, { text: example }) })] })] }, `${tenant} ${reason}`))) }));
