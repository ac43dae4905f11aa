/** Patterns as terms of a search. A *slot* is a placeholder; with a name, as in `<user:_>`, it is a field. */
import { condenseHeader, condenseJson } from './line';
import { KEYWORD } from './stages';
import { plainText } from './terminal';
const SLOT = /<([_#*])>/g;
/** Returns the pattern as it is displayed. Its slots keep their numbers, even if a header has been left out. */
export function splitPattern(pattern) {
    const total = [...pattern.matchAll(SLOT)].length;
    const condensed = condenseHeader(pattern);
    // A pattern has no digits of its own.
    let slot = total - [...condensed.matchAll(SLOT)].length;
    const numbered = plainText(condenseJson(condensed.replace(SLOT, (_, kind) => `<${kind}${slot++}>`)));
    return numbered
        .split(/(<[_#*]\d+>)/)
        .map((text, i) => (i % 2 ? { text: `<${text[1]}>`, slot: Number(text.slice(2, -1)) } : { text }));
}
/** Names the `slot` of `pattern` after the word before it, but with none of the `taken` names. */
export function nameSlot(pattern, slot, taken) {
    const { index } = [...pattern.matchAll(SLOT)][slot];
    let name = pattern
        .slice(0, index)
        .match(/([a-z][a-z_]{0,30})(?<!_)[^\w<>]*$/i)?.[1]
        .toLowerCase() ?? 'value';
    while ([...taken, 'ip', 'level'].includes(name) || KEYWORD.test(name))
        name += '_value';
    const named = `${pattern.slice(0, index + 1)}${name}:${pattern.slice(index + 1)}`;
    // The same message with several words in another slot is another pattern, but should count too.
    return { name, pattern: named.replace(/(?<=[a-z] )<_>(?= [a-z])/gi, '<*>') };
}
export const slotNames = (search) => [...search.matchAll(/<(\w+):[_#*]>/g)].map(([, name]) => name);
