/** Edits a search term by term. Where a term cannot say what a click means, the search becomes LogQL. */
import { extractLogQuery, filterBy, parseQuery, toggleLevel, transformingStages } from './logql';
const LEVEL = /^(trace|debug|info|warn|warning|error|critical|fatal)$/i;
export function toSearch({ text, isLogQL, terms }, query) {
    if (!isLogQL && terms.every(({ meaning }) => meaning))
        return { query, terms };
    // A term tests the stored entry, so it cannot see what a stage has extracted.
    if (transformingStages(query).length)
        return { query };
    if (!isLogQL)
        return { query, terms };
    const { selector } = parseQuery(query);
    const isSelector = selector.from === 0 && selector.to === query.length;
    return isSelector ? { query, terms: [{ text, meaning: '' }] } : { query };
}
/** A colon selects streams by their labels and lines by their detected level. `=` tests a field exactly. */
const isSelective = ({ name, isLabel }) => isLabel || name === 'detected_level';
const termName = ({ name }, values) => name === 'detected_level' && values.every((value) => LEVEL.test(value)) ? 'level' : name;
/** The server compares the text of a line, in which other values would be escaped. */
export const isPlainValue = (value) => /^[^"“”\\<>&\p{C}\p{Zl}\p{Zp}\ufffd]{1,200}$/u.test(value);
export const isPlainName = (name) => /^[A-Za-z]([\w.-]{0,100}[A-Za-z\d])?(?<!_extracted)$/.test(name);
/** Writes a value or a word so that it has no other meaning. */
export const quoteValue = (value) => /^(?!\/\/|-|(OR|AND|NOT)$)[\w./@-][\w.:/@-]*$/.test(value) ? value : `"${value}"`;
function valuesTerm(subject, values) {
    if (!isPlainName(subject.name) || !values.every(isPlainValue))
        return undefined;
    const list = values.map(quoteValue).join(' OR ');
    return termName(subject, values) + (isSelective(subject) ? ':' : '=') + (values.length > 1 ? `(${list})` : list);
}
const isAbout = (subject) => (term) => term.name === subject.name || (term.name === 'level' && subject.name === 'detected_level');
export const joinTerms = (terms, ...more) => [...terms.map(({ text }) => text), ...more].join(' ');
/** Returns the text of the search, followed by `more` terms. They may follow LogQL too. */
export const extend = ({ query, terms }, more) => terms
    ? joinTerms(terms.filter(({ text, name }) => !name || !` ${more} `.includes(` ${text} `)), more)
    : `${extractLogQuery(query)} ${more}`;
/** Returns the values of `subject` to which the search is restricted. */
export const chosenValues = ({ terms }, subject) => terms?.findLast(isAbout(subject))?.values ?? [];
/** Returns the text of the search with `values` in place of the chosen ones, or `undefined` if no term can say that. */
export function withValues({ terms }, subject, values) {
    if (!terms)
        return undefined;
    const others = terms.filter((term) => !isAbout(subject)(term));
    if (!values.length)
        return joinTerms(others);
    const term = valuesTerm(subject, values);
    return term && joinTerms(others, term);
}
/** Returns the text of the search, narrowed to the lines with a value or to those without it. */
export function narrow(search, condition) {
    return narrowByTerm(search, condition) ?? filterBy(search.query, condition);
}
export function narrowByTerm(search, condition) {
    const term = valuesTerm(condition, [condition.value]);
    if (!term || !search.terms)
        return undefined;
    // A term replaces its own negation, which would leave no lines.
    const terms = search.terms.filter(({ text }) => text !== term && text !== `-${term}`);
    return condition.exclude
        ? joinTerms(terms, `-${term}`)
        : withValues({ ...search, terms }, condition, [condition.value]);
}
/** Restricts the search to the given values of `detected_level`, or lifts that restriction if it has it. */
export function toggleLevels(search, values) {
    const subject = { name: 'detected_level', isLabel: false };
    const names = [...new Set(values.map((value) => value.toLowerCase().replace('warning', 'warn')))].sort();
    const isChosen = chosenValues(search, subject).join() === names.join();
    return withValues(search, subject, isChosen ? [] : names) ?? toggleLevel(search.query, values);
}
/** Returns a search for all entries that have an ID, in any stream. */
export function sameIdSearch(name, value) {
    // Services name a trace ID differently. Other values may be parts of longer ones, as `run-7` is of `run-70`.
    const isUnique = /^(?=.*\d)[A-Za-z\d][\w-]{7,}$/.test(value) && !isRunId(name);
    return isUnique ? value : valuesTerm({ name, isLabel: false }, [value]);
}
export const isRunId = (name) => /^(run|job|experiment)/i.test(name);
/**
 * Returns `text` so that the chosen values with which the previous search began still apply to all of it. People click a service,
 * and then type `timeout OR refused`.
 */
export function keepChoices(text, previous) {
    const end = previous.findIndex(({ name, text }) => !name && !/^-[\w.]+[:=]/.test(text));
    const choices = previous.slice(0, end < 0 ? undefined : end);
    const start = `${joinTerms(choices)} `;
    if (!choices.length || !text.startsWith(start))
        return text;
    const rest = text.slice(start.length).trim();
    const isChosenName = (word) => choices.some(({ name }) => name === word.split(/[:=]/)[0]);
    const words = rest.replace(/"[^"]*"|\([^()]*\)/g, '…').split(/\s+/);
    return words.indexOf('OR') > 0 && !words.some(isChosenName) ? `${start}(${rest})` : text;
}
const MIN_MESSAGE_WORDS = 4;
/** Makes one term of the words of a pasted message. */
export function mergeWords(terms) {
    const words = terms.filter(({ text, meaning }) => /^(contains|has) /.test(meaning) && meaning.includes(`“${text}”`));
    if (words.length < MIN_MESSAGE_WORDS)
        return terms;
    const message = { text: joinTerms(words), meaning: `has each word of “${joinTerms(words)}”` };
    return terms.flatMap((term) => (term === words[0] ? message : words.includes(term) ? [] : term));
}
