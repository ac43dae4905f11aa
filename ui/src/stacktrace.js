import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Displays a stack trace with the frames of libraries folded, so that those of the program itself are in view. */
import { useSignal } from '@preact/signals';
import { LogText } from './logtext';
/** The line break before a frame, which may have the prefix of a rank. */
const BEFORE_FRAME = /\n(?=(?:\S{1,40}:)?[ \t]+(?:File|at) )/;
const LIBRARY_FRAME = /^.*(-packages[/\\]|\/lib(64)?\/python|<frozen |node_modules|\bnode:|\sat (javax?|jdk|sun|jakarta|scala|io\.netty|org\.(apache|springframework|hibernate|eclipse))\.)/;
/** A line that is not indented, such as the exception that follows the last frame. */
const OTHER_LINE = /\n(?!(\S{1,40}:)?( {2}| ?\t))/;
/** Of consecutive frames of libraries, keeps the two ends: the function that the program called, and the one that failed. */
export function foldLibraryFrames(text) {
    const frames = text.split(BEFORE_FRAME);
    const isLibrary = (i) => i > 0 && LIBRARY_FRAME.test(frames[i] ?? '');
    const isInner = (i) => [i - 1, i, i + 1].every(isLibrary) && ![i - 1, i].some((at) => OTHER_LINE.test(frames[at]));
    const kept = [];
    for (let start = 0, end = 0; start < frames.length; start = end) {
        end = start + 1;
        while (isInner(start) && isInner(end))
            end++;
        kept.push(end - start > 1 ? `  … ${end - start} frames of libraries` : frames[start]);
    }
    return kept.join('\n');
}
export function StackTrace({ text }) {
    const isWhole = useSignal(false);
    const folded = foldLibraryFrames(text);
    return (_jsxs("div", { class: "stack-trace", children: [_jsx("div", { class: "excerpt", tabIndex: 0, children: _jsx("pre", { children: _jsx(LogText, { text: isWhole.value ? text : folded }) }) }), folded !== text && (_jsx("button", { class: "link", onClick: () => (isWhole.value = !isWhole.value), children: isWhole.value ? 'Fold the frames of libraries' : 'Show all frames' }))] }));
}
