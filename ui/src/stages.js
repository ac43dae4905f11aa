/**
 * Finds the matchers and pipeline stages of a LogQL query.
 *
 * This is a scanner, not a parser. Grafana's grammar, which the editor uses, misreads Skald's extensions and labels
 * that are named like functions, and it is too large to load before the first lines.
 */
/** The words that cannot be label names in a query, in any letter case. */
export const KEYWORD = /^(and|bool|by|decolorize|drop|group_left|group_right|ignoring|json|keep|label_format|line_format|logfmt|offset|on|or|pattern|regexp|unless|unpack|unwrap|without)$/i;
/** Matches a comment (the first group) or a token. */
const TOKEN = /(#.*|\/\/.*|\/\*[^]*?\*\/)|"(?:[^"\\]|\\.)*"|`[^`]*`|[\p{L}\p{N}_.]+|[|!][=~>]|\S/gu;
/** Splits a query into tokens, without its comments. */
export const tokenize = (query) => [...query.matchAll(TOKEN)]
    .filter((match) => !match[1])
    .map(({ 0: text, index }) => ({ text, from: index, to: index + text.length }));
export function scanQuery(query) {
    const tokens = tokenize(query);
    const open = tokens.findIndex(({ text }) => text === '{');
    const close = tokens.findIndex(({ text }, i) => i > open && text === '}');
    const prefix = open < 0 ? tokens : tokens.slice(0, open);
    const isMetric = prefix.some(({ text }) => text !== '(');
    if (open < 0 || close < 0)
        return { isMetric, selector: { from: 0, to: 0 }, matchers: [], stages: [] };
    const matchers = [];
    for (let i = open + 1; i < close; i++) {
        const { text, from, to } = tokens[i];
        if (text === ',')
            continue;
        if (i === open + 1 || tokens[i - 1].text === ',')
            matchers.push({ from, to });
        else
            matchers.at(-1).to = to;
    }
    const stages = [];
    let depth = 0;
    let hasMatchers = false;
    for (let i = close + 1; i < tokens.length; i++) {
        const { text, from, to } = tokens[i];
        depth += Number(text === '(') - Number(text === ')');
        if (depth < 0 || text === '[')
            break;
        // `!=` and `!~` are line filters unless they follow a label name in a stage that takes matchers.
        const isMatcher = hasMatchers && /^![=~]$/.test(text) && /^[\p{L}_]/u.test(tokens[i - 1].text);
        if (!stages.length || (/^[|!]/.test(text) && !isMatcher)) {
            const word = tokens[i + 1]?.text ?? '';
            hasMatchers = text === '|' && (!KEYWORD.test(word) || /^(drop|keep)$/i.test(word));
            stages.push({ from, to });
        }
        else
            stages.at(-1).to = to;
    }
    return { isMetric, selector: { from: tokens[open].from, to: tokens[close].to }, matchers, stages };
}
