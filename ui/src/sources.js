/** Finds the log queries inside a metric query. */
import { tokenize } from './stages';
const UNIT_SECONDS = { ms: 0.001, s: 1, m: 60, h: 3600, d: 86400, w: 604800, y: 31536000 };
function parseDuration(text) {
    const parts = [...text.matchAll(/([\d.]+)(ms|[smhdwy])/g)];
    const seconds = parts.reduce((sum, [, count, unit]) => sum + Number(count) * UNIT_SECONDS[unit], 0);
    return text.startsWith('-') ? -seconds : seconds;
}
/** Returns the distinct inputs of the range aggregations of a valid metric query, from left to right. */
export function logSources(metricQuery) {
    const tokens = tokenize(metricQuery);
    const sources = new Map();
    let next = 0;
    const take = () => tokens[next++]?.text ?? '';
    const accept = (text) => tokens[next]?.text.toLowerCase() === text && take();
    while (next < tokens.length) {
        if (take() !== '{')
            continue;
        let [query, range, offset, depth] = ['{', '', '', 0];
        while (next < tokens.length) {
            const space = tokens[next].from > tokens[next - 1].to ? ' ' : '';
            if (accept('[')) {
                while (next < tokens.length && !accept(']'))
                    range += take();
                if (accept('offset'))
                    offset = (accept('-') || '') + take();
            }
            else if (query.endsWith('|') && accept('unwrap')) {
                let label = take();
                if (accept('('))
                    [label] = [take(), take()];
                // `unwrap` skips the lines that lack its label.
                query += ` ${label}!=""`;
            }
            else if (!depth && accept(')')) {
                // Before the range, the parenthesis only encloses the selector or the pipeline.
                if (range)
                    break;
            }
            else {
                const text = take();
                depth += Number(text === '(') - Number(text === ')');
                query += space + text;
            }
        }
        const key = `${query} ${offset}`;
        const windowSeconds = Math.max(parseDuration(range), sources.get(key)?.windowSeconds ?? 0);
        sources.set(key, { query, windowSeconds, offset, offsetSeconds: parseDuration(offset) });
    }
    return [...sources.values()];
}
