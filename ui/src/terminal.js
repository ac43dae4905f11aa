/** Interprets the escape sequences (ECMA-48) and control characters in a log line. */
/** Bounds the number of elements for one entry. The text after this many style changes is plain. */
const MAX_STYLE_CHANGES = 2000;
const CONTROL = new RegExp([
    // A control sequence, which may be cut off by the end of the line. It sets the style if it ends with `m`.
    /(?:\x1b\[|\x9b)([0-?]*)[ -/]*([@-~]|$)/,
    // A command string, such as a window title or the address of a hyperlink.
    /\x1b[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)/,
    // Any other escape sequence.
    /\x1b(?:[ -/]*[0-~])?/,
    // Keras moves back over its progress bar before it returns the carriage.
    /\x08+\r?/,
    /[\0-\x07\n-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/,
]
    .map(({ source }) => source)
    .join('|'), 'g');
/** Splits `text` into lines of styled spans, without the empty lines at its end. */
export function interpret(text) {
    const lines = [{ spans: [], isOverwritten: false }];
    let style;
    let styleChanges = 0;
    let hasReturned = false;
    const write = (text) => {
        if (!text)
            return;
        if (hasReturned && lines.at(-1).spans.length) {
            // Spaces after a carriage return only erase the line, whose text is of more use.
            if (!text.trim())
                return;
            lines.at(-1).isOverwritten = true;
            lines.push({ spans: [], isOverwritten: false });
        }
        hasReturned = false;
        const { spans } = lines.at(-1);
        const last = spans.at(-1);
        if (last && last.style === style)
            last.text += text;
        else
            spans.push({ text, style });
    };
    let end = 0;
    for (const { 0: control, 1: parameters, 2: command, index } of text.matchAll(CONTROL)) {
        write(text.slice(end, index));
        end = index + control.length;
        if (command === 'm')
            style = ++styleChanges > MAX_STYLE_CHANGES ? undefined : applyStyle(style, parameters);
        else if (control.endsWith('\r') || (command === 'G' && Number(parameters) < 2))
            hasReturned = true;
        else if (/^[\n\v\f]/.test(control))
            lines.push({ spans: [], isOverwritten: false });
        else if (control.startsWith('\b')) {
            const last = lines.at(-1).spans.at(-1);
            if (last && end < text.length)
                last.text = last.text.slice(0, -control.length);
        }
        else if (!/^[\x07\x0e\x0f\x1b\x9b]/.test(control))
            write(visibleControl(control.charCodeAt(0)));
    }
    write(text.slice(end));
    while (lines.length > 1 && !lines.at(-1).spans.length)
        lines.pop();
    return lines;
}
export const joinSpans = (spans) => spans.map(({ text }) => text).join('');
/** Returns `text` on one line and without styles, for a label or a table cell. */
export const plainText = (text) => text.search(CONTROL) < 0
    ? text
    : interpret(text)
        .map(({ spans }) => joinSpans(spans))
        .join(' ');
/** Names a character that is invisible, or that would reorder the text around it (a bidirectional override). */
const visibleControl = (code) => `<U+${code.toString(16).toUpperCase().padStart(4, '0')}>`;
const STYLE_CODES = {
    1: { bold: true },
    2: { dim: true },
    3: { italic: true },
    4: { underline: true },
    7: { inverse: true },
    22: { bold: false, dim: false },
    23: { italic: false },
    24: { underline: false },
    27: { inverse: false },
    39: { color: undefined },
    49: { background: undefined },
};
/** Applies the parameters of a Select Graphic Rendition sequence. */
function applyStyle(style, parameters) {
    // No style has this many parameters.
    const codes = parameters.split(';', 64);
    while (codes.length) {
        const [code, ...subparameters] = codes.shift().split(':').map(Number);
        if (code === 0)
            style = undefined;
        else if (code === 38 || code === 48 || code === 58) {
            const [mode, ...values] = subparameters.length
                ? subparameters
                : codes.splice(0, codes[0] === '2' ? 4 : 2).map(Number);
            const isValid = values.length >= (mode === 2 ? 3 : 1) && values.every((value) => value <= 255);
            const color = !isValid ? undefined : mode === 2 ? values.slice(-3) : paletteColor(values[0]);
            if (code !== 58)
                style = { ...style, [code === 38 ? 'color' : 'background']: color };
        }
        else if (/^(3|4|9|10)[0-7]$/.test(String(code))) {
            const color = paletteColor((code % 10) + (code >= 90 ? 8 : 0));
            style = { ...style, [code < 40 || (code >= 90 && code < 100) ? 'color' : 'background']: color };
        }
        else
            style = { ...style, ...STYLE_CODES[code] };
    }
    return style;
}
const BASIC_COLORS = '222 d33 2a4 ca1 37e b4c 1ab ccc 777 f55 3c5 ec2 59f d6e 2cd fff'.split(' ');
/** Returns a color of the 256-color palette: 16 basic colors, a 6 × 6 × 6 cube, and 24 grays. */
function paletteColor(index) {
    if (index < 16)
        return [...BASIC_COLORS[index]].map((digit) => parseInt(digit, 16) * 17);
    if (index >= 232)
        return Array(3).fill(8 + (index - 232) * 10);
    return [36, 6, 1].map((unit) => Math.floor((index - 16) / unit) % 6).map((step) => step && 55 + step * 40);
}
