/** The fields of an expanded line, and the queries that clicking them builds. Each query finds the line again. */
import { parseEntry, textPairs } from './line';
import { appendStage, approximate, escapeRegExp, filterBy, quote, transformingStages } from './logql';
import { narrow, narrowByTerm } from './terms';
/** Lists the fields of `entry`, which `search` has returned. */
export function entryFields(entry, search) {
    const { query } = search;
    const fromLabels = (labels, isLabel) => Object.entries(labels).map(([name, value]) => {
        return { key: name, name, value, filter: (exclude) => narrow(search, { name, value, isLabel, exclude }) };
    });
    const parsed = parseEntry(entry).pairs.map((pair) => {
        const { key, name, value, source, isExtracted } = pair;
        // A term compares the text of the line, so the key and the value must be there without escapes.
        const isVerbatim = isExtracted && !source.includes('\\');
        const filter = (exclude) => (isVerbatim && narrowByTerm(search, { name: key, value, exclude, isLabel: false })) ||
            filterByPair(entry, query, pair, exclude);
        return { key, name, value, parser: parseEntry(entry).parser, filter };
    });
    const inText = textPairs(entry).map(({ key, name, value, source }) => {
        const filter = (exclude) => narrowByTerm(search, { name: key, value, exclude, isLabel: false }) ??
            (source && entry.line.includes(source)
                ? appendStage(query, `${exclude ? '!' : '|'}= ${quote(source)}`)
                : filterBy(query, { name, value, exclude, isLabel: false, parser: 'field' }));
        return { key, name, value, parser: 'field', filter };
    });
    // The query's parsers add the line's pairs to the metadata. List those once.
    const listed = new Set(transformingStages(query).length ? parsed.map(({ name, value }) => `${name}=${value}`) : []);
    const metadata = fromLabels(entry.fields, false).filter(({ name, value }) => !listed.has(`${name}=${value}`));
    return { parsed: [...parsed, ...inText], metadata, labels: fromLabels(entry.stream, true) };
}
/** Uses a label filter if the label is certain to have the pair's value, and otherwise a line filter. */
function filterByPair(entry, query, pair, exclude) {
    const { value, source } = pair;
    const { pairs, parser } = parseEntry(entry);
    const isTaken = (name) => name in entry.stream || name in entry.fields;
    // A parser adds this suffix to a name that collides with a label or with metadata.
    const suffixed = `${pair.name}_extracted`;
    if (pair.isExtracted) {
        const isTransformed = transformingStages(query).length > 0;
        const extracted = isTransformed && [suffixed, pair.name].find((name) => entry.fields[name] === value);
        if (extracted)
            return filterBy(query, { name: extracted, value, exclude, isLabel: false });
        const name = isTaken(pair.name) ? suffixed : pair.name;
        // With a label `a`, the keys `a` and `a_extracted` compete for one name.
        const first = pairs.find((other) => (isTaken(other.name) ? `${other.name}_extracted` : other.name) === name);
        if (!isTransformed && !isTaken(name) && first === pair)
            return filterBy(query, { name, value, exclude, isLabel: false, parser });
    }
    // Without the boundaries, `n=1` would also match `n=10` and `min=1`.
    const isDelimited = parser === 'json' && /(["\]}]|null)$/.test(source);
    const pattern = approximate(source) ?? (isDelimited ? '' : `(^|[\\s{,])${escapeRegExp(source)}($|[\\s,}])`);
    return appendStage(query, `${exclude ? '!' : '|'}${pattern ? '~' : '='} ${quote(pattern || source)}`);
}
