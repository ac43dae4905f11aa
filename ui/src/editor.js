/** CodeMirror editor for the search field, with LogQL syntax highlighting and autocompletion. */
import { acceptCompletion, autocompletion, closeBrackets, closeBracketsKeymap, closeCompletion, completionKeymap, completionStatus, moveCompletionSelection, startCompletion, } from '@codemirror/autocomplete';
import { defaultKeymap, history, historyKeymap } from '@codemirror/commands';
import { HighlightStyle, LRLanguage, LanguageSupport, bracketMatching, syntaxHighlighting, } from '@codemirror/language';
import { setDiagnostics } from '@codemirror/lint';
import { Compartment, EditorState, Prec } from '@codemirror/state';
import { EditorView, keymap, placeholder } from '@codemirror/view';
import { parser } from '@grafana/lezer-logql';
import { styleTags, tags } from '@lezer/highlight';
import { LEVELS, quote } from './logql';
import { isPlainName, isPlainValue, quoteValue } from './terms';
const language = LRLanguage.define({
    parser: parser.configure({
        props: [
            styleTags({
                'Identifier LabelName': tags.propertyName,
                String: tags.string,
                'Number Duration Bytes': tags.number,
                'Eq Neq Re Nre PipeExact PipeMatch PipePattern Npa Pipe Gtr Gte Lss Lte Eql': tags.operator,
                'Json Logfmt Unpack Pattern Regexp Unwrap LabelFormat LineFormat Decolorize Drop Keep By Without And Or Unless': tags.keyword,
                'VectorOp/... RangeOp/... LabelReplace Vector ConvOp/...': tags.keyword,
                LineComment: tags.comment,
            }),
        ],
    }),
    languageData: { closeBrackets: { brackets: ['{', '(', '[', '"', '`'] }, commentTokens: { line: '#' } },
});
const highlightStyle = HighlightStyle.define([
    { tag: tags.propertyName, color: 'var(--code-name)' },
    { tag: tags.string, color: 'var(--code-string)' },
    { tag: tags.number, color: 'var(--code-number)' },
    { tag: tags.keyword, color: 'var(--code-keyword)' },
    { tag: [tags.operator, tags.comment], color: 'var(--muted)' },
]);
const theme = EditorView.theme({
    '&': { fontSize: '13px', color: 'var(--text)' },
    '&.cm-focused': { outline: 'none' },
    '.cm-content': {
        fontFamily: 'var(--mono)',
        fontVariantLigatures: 'none',
        padding: '8px 0',
        caretColor: 'var(--text)',
    },
    '&.text .cm-line span:not(.cm-placeholder)': { color: 'inherit' },
    '.cm-line': { padding: '0 10px' },
    '.cm-cursor': { borderLeftColor: 'var(--text)' },
    '.cm-placeholder': { color: 'var(--muted)', fontFamily: 'var(--sans)' },
    '.cm-scroller': { maxHeight: '140px', lineHeight: '20px' },
    '.cm-selectionBackground, &.cm-focused > .cm-scroller > .cm-selectionLayer .cm-selectionBackground': {
        background: 'var(--selection)',
    },
    '.cm-tooltip': {
        background: 'var(--surface)',
        border: '1px solid var(--border)',
        borderRadius: '6px',
        boxShadow: 'var(--shadow)',
        overflow: 'hidden',
    },
    '.cm-tooltip.cm-tooltip-autocomplete > ul': { fontFamily: 'var(--mono)', fontSize: '12.5px', maxHeight: '260px' },
    '.cm-tooltip.cm-tooltip-autocomplete > ul > li': { padding: '4px 10px', lineHeight: '18px' },
    '.cm-tooltip-autocomplete ul li[aria-selected]': { background: 'var(--accent)', color: 'var(--on-accent)' },
    '.cm-completionDetail': { fontFamily: 'var(--sans)', fontStyle: 'normal', opacity: '0.7', marginLeft: '1em' },
    '.cm-completionIcon': { display: 'none' },
    '.cm-matchingBracket': { background: 'none' },
    '&.cm-focused .cm-matchingBracket': { background: 'var(--selection)' },
    '.cm-lintRange-error': {
        backgroundImage: 'none',
        textDecoration: 'underline wavy var(--error)',
        textUnderlineOffset: '3px',
    },
});
const STAGES = [
    ['|= ""', 'line contains', '|= "'],
    ['!= ""', 'line does not contain', '!= "'],
    ['|~ ""', 'line matches a regular expression', '|~ "'],
    ['|= token("")', 'has this whole number or ID', '|= token("'],
    ['|= anywhere("")', 'line, structured metadata or label contains', '|= anywhere("'],
    ['|= field("")', 'field, structured metadata or label, such as status=500', '|= field("'],
    ['| json', 'parse JSON fields', '| json '],
    ['| logfmt', 'parse key=value fields', '| logfmt '],
    ['| detected_level="error"', 'errors only', '| detected_level="error"'],
    ['| line_format ""', 'reformat lines', '| line_format "'],
];
/** Completions for the start of a query, as `[label, detail, inserted text]`. */
const QUERY_STARTERS = [
    ['{', 'stream selector', '{'],
    ['count_over_time', 'lines per step', 'sum(count_over_time({'],
    ['rate', 'lines per second', 'sum(rate({'],
    ['sum by', 'sum grouped by label', 'sum by ('],
    ['topk', 'largest k series', 'topk(10, '],
    ['quantile_over_time', 'quantile, such as p99', 'quantile_over_time(0.99, {'],
];
const FUNCTIONS = [
    ...['sum', 'avg', 'min', 'max', 'count', 'stddev', 'sort', 'sort_desc'].map((name) => [
        name,
        'vector aggregation',
    ]),
    ...['topk', 'bottomk'].map((name) => [name, 'select k series']),
    ...['rate', 'count_over_time', 'bytes_rate', 'bytes_over_time', 'absent_over_time'].map((name) => [
        name,
        'log range aggregation',
    ]),
    ...['sum', 'avg', 'min', 'max', 'first', 'last', 'stddev', 'quantile'].map((name) => [
        `${name}_over_time`,
        'unwrapped range aggregation',
    ]),
    ['label_replace', 'set a label from a regex match'],
].map(([name, detail]) => [name, detail, `${name}(`]);
const RANGE_DURATIONS = ['1m', '5m', '15m', '1h', '1d'];
/** A stream selector, or a call of a function. */
const LOGQL_START = /^[\s(]*(\{|[a-z_]+(\s+(by|without)\s*)?\()|\(\{/;
/** A stream selector that words follow. */
const SEARCH_AFTER_SELECTOR = /^\s*\{[^{}]*\}\s+[\w("/-][^|[]*$/;
const isLogQL = (text) => LOGQL_START.test(text) && !SEARCH_AFTER_SELECTOR.test(text);
const FIELD_NAME = /^[\p{L}\p{N}_]*$/u;
const toCompletion = ([label, detail, apply]) => ({ label, detail, apply });
/** Completes the names and values of a search. */
async function completeSearch(completions, before) {
    const isInPhrase = (before.match(/"/g)?.length ?? 0) % 2 === 1;
    if (isInPhrase)
        return null;
    const condition = before.match(/(?:^|[\s(])-?([A-Za-z][\w.]*)(?::|!?=)(?:\((?:[^()]* OR )?)?([^\s()"]*)$/);
    if (condition) {
        const [, name, prefix] = condition;
        const label = name.replaceAll('.', '_');
        let values = name === 'level' ? LEVELS.slice(0, -1) : await completions.values(label, '');
        if (!values.length)
            values = await completions.fieldValues(label);
        const options = values.filter(isPlainValue).map((value) => ({ label: value, apply: quoteValue(value) }));
        return { from: before.length - prefix.length, options, validFor: /^[^\s()"]*$/ };
    }
    const prefix = before.match(/(?:^|[\s(])-?([A-Za-z][\w.]*)$/)?.[1];
    if (!prefix)
        return null;
    const [labels, fields] = await Promise.all([completions.labels(), completions.fields()]);
    const options = [
        ...[...new Set(['level', ...labels])].map((label) => ({ label, detail: 'label', apply: `${label}:` })),
        ...fields
            .filter((name) => name !== 'detected_level')
            .map((label) => ({ label, detail: 'field', apply: `${label}=` })),
    ];
    // A fuzzy match would offer a name for nearly every word.
    const isMatch = ({ label }) => isPlainName(label) && `_${label}`.toLowerCase().includes(`_${prefix.toLowerCase()}`);
    return { from: before.length - prefix.length, options: options.filter(isMatch), filter: false };
}
function completionSource(completions) {
    return async (context) => {
        const before = context.state.sliceDoc(0, context.pos);
        if (!isLogQL(before) && before.trim())
            return completeSearch(completions, before);
        const value = before.match(/[{,]\s*([a-zA-Z_]\w*)\s*(?:=~|!~|!=|=)\s*"([^"]*)$/);
        if (value) {
            const from = context.pos - value[2].length;
            const otherMatchers = before.slice(before.lastIndexOf('{')).replace(/[{,][^{,]*$/, '');
            const values = await completions.values(value[1], otherMatchers.length > 1 ? `${otherMatchers}}` : '');
            // Reuse the closing quote if there is one, and place the cursor after it.
            const apply = (view, { label }, from, to) => {
                const insert = `${quote(label).slice(1, -1)}"`;
                const end = view.state.sliceDoc(to, to + 1) === '"' ? to + 1 : to;
                view.dispatch({ changes: { from, to: end, insert }, selection: { anchor: from + insert.length } });
            };
            return { from, options: values.map((label) => ({ label, apply })), validFor: /^[^"]*$/ };
        }
        const isInString = /"/.test(before.replace(/"(?:[^"\\]|\\.)*"/g, ''));
        if (isInString)
            return null;
        const label = before.match(/[{,]\s*([a-zA-Z_]\w*)?$/);
        if (label && before.lastIndexOf('{') > before.lastIndexOf('}')) {
            const options = (await completions.labels()).map((name) => ({ label: name, apply: `${name}="` }));
            return { from: context.pos - (label[1]?.length ?? 0), options, validFor: /^\w*$/ };
        }
        const field = before.match(/\|\s*([\p{L}_][\p{L}\p{N}_]*)$/u);
        if (field) {
            const stages = [
                'json',
                'logfmt',
                'line_format ',
                'label_format ',
                'pattern ',
                'regexp ',
                'unwrap ',
                'drop ',
                'keep ',
            ];
            const options = [
                ...(await completions.fields()).map((name) => ({ label: name, detail: 'field', apply: `${name}="` })),
                ...stages.map((text) => ({ label: text.trim(), apply: text })),
            ];
            return { from: context.pos - field[1].length, options, validFor: FIELD_NAME };
        }
        const grouping = before.match(/\b(?:by|without)\s*\((?:[^()]*,)?\s*([\p{L}\p{N}_]*)$/u);
        if (grouping) {
            const names = [...new Set([...(await completions.labels()), ...(await completions.fields())])];
            return {
                from: context.pos - grouping[1].length,
                options: names.map((label) => ({ label })),
                validFor: FIELD_NAME,
            };
        }
        const range = before.match(/\[(\w*)$/);
        if (range)
            return { from: context.pos - range[1].length, options: RANGE_DURATIONS.map((label) => ({ label })) };
        // The first word may be a plain-text search, so suggest functions only after a parenthesis, comma or operator.
        const call = before.match(/[(,+\-*\/]\s*([a-z_]+)$/);
        if (call)
            return { from: context.pos - call[1].length, options: FUNCTIONS.map(toCompletion), validFor: /^[a-z_]*$/ };
        const stage = before.match(/[}"`\w]\s+(\|?)$/);
        if (stage && before.includes('}'))
            return { from: context.pos - stage[1].length, options: STAGES.map(toCompletion) };
        const word = before.match(/^\s*([a-z_]*)$/);
        if (word && context.explicit)
            return {
                from: context.pos - word[1].length,
                options: QUERY_STARTERS.map(toCompletion),
                validFor: /^[a-z_]*$/,
            };
        return null;
    };
}
export class Editor {
    view;
    constructor(parent, placeholderText, completions, onSubmit, onRecall) {
        // In a shadow root, CodeMirror uses adopted style sheets. The content security policy blocks `<style>`
        // elements.
        const root = parent.attachShadow({ mode: 'open' });
        const submit = () => {
            closeCompletion(this.view);
            onSubmit(this.text);
            return true;
        };
        // The arrow keys reach the history from the first and the last row, unless they select a completion.
        const recall = (step) => (view) => {
            const { doc, selection } = view.state;
            const isAtEdge = view.moveToLineBoundary(selection.main, step < 0).head === (step < 0 ? doc.length : 0);
            return isAtEdge && completionStatus(view.state) !== 'active' && onRecall(this.text, step);
        };
        // In a search, Enter runs the text as it is typed. It accepts a completion only after the user has selected one.
        const override = [completionSource(completions)];
        const completion = new Compartment();
        const completionFor = (text) => autocompletion({ override, icons: false, selectOnOpen: isLogQL(text) });
        const switchCompletion = EditorState.transactionExtender.of(({ startState, newDoc }) => isLogQL(startState.doc.toString()) === isLogQL(newDoc.toString())
            ? null
            : { effects: completion.reconfigure(completionFor(newDoc.toString())) });
        const acceptFirst = (view) => completionStatus(view.state) === 'active' &&
            (acceptCompletion(view) || (moveCompletionSelection(true)(view) && acceptCompletion(view)));
        this.view = new EditorView({
            parent: root,
            root,
            state: EditorState.create({
                extensions: [
                    history(),
                    bracketMatching(),
                    closeBrackets(),
                    new LanguageSupport(language),
                    syntaxHighlighting(highlightStyle),
                    theme,
                    EditorView.lineWrapping,
                    // Only LogQL has syntax colors.
                    EditorView.editorAttributes.compute(['doc'], ({ doc }) => ({
                        class: isLogQL(doc.toString()) ? '' : 'text',
                    })),
                    EditorView.contentAttributes.of({ 'aria-label': 'Search', spellcheck: 'false', autocapitalize: 'off' }),
                    placeholder(placeholderText),
                    completion.of(completionFor('')),
                    switchCompletion,
                    Prec.highest(keymap.of([
                        { key: 'Tab', run: acceptFirst },
                        {
                            key: 'Enter',
                            run: (view) => (completionStatus(view.state) === 'active' && acceptCompletion(view)) || submit(),
                        },
                        { key: 'Mod-Enter', run: submit },
                        { key: 'ArrowUp', run: recall(1) },
                        { key: 'ArrowDown', run: recall(-1) },
                        {
                            key: 'Escape',
                            run: (view) => completionStatus(view.state) !== 'active' && (view.contentDOM.blur(), true),
                        },
                    ])),
                    keymap.of([...closeBracketsKeymap, ...completionKeymap, ...defaultKeymap, ...historyKeymap]),
                    EditorView.updateListener.of((update) => {
                        // After a name is completed, open the completion list for its values.
                        if (update.docChanged &&
                            update.transactions.some((t) => t.isUserEvent('input.complete')) &&
                            /(="|[:=])$/.test(update.state.sliceDoc(0, update.state.selection.main.head))) {
                            setTimeout(() => startCompletion(update.view));
                        }
                    }),
                ],
            }),
        });
    }
    get text() {
        return this.view.state.doc.toString();
    }
    set text(text) {
        if (text !== this.text)
            this.view.dispatch({
                changes: { from: 0, to: this.view.state.doc.length, insert: text },
                selection: { anchor: text.length },
            });
    }
    select(anchor, head) {
        this.view.dispatch({ selection: { anchor, head } });
    }
    focus() {
        this.view.focus();
    }
    /** Underlines the position (`line N, col M`) that a server error refers to. */
    showError(message) {
        const position = message.match(/line (\d+), col (\d+)/);
        const { doc } = this.view.state;
        const diagnostics = [];
        if (position) {
            const line = doc.line(Math.min(Number(position[1]) || 1, doc.lines));
            const offset = Math.min(line.from + Math.max(0, Number(position[2]) - 1), line.to);
            const from = offset === line.to ? Math.max(line.from, offset - 1) : offset;
            diagnostics.push({
                from,
                to: Math.max(from + 1, Math.min(line.to, offset + 1)),
                severity: 'error',
                message,
            });
        }
        if (doc.length)
            this.view.dispatch(setDiagnostics(this.view.state, diagnostics));
    }
}
