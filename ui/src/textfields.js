/**
 * Displays the fields in the text of a line that is already loaded. Searches, the sidebar and charts ask the server, whose reader is
 * `text_fields.rs` in `skald-records`. `textfields.test.mjs` compares the two.
 */
import { plainText } from './terminal';
/** Each part continues the previous one. */
const COMMON_PARTS = [
    String.raw `(?:(?<remote_addr>[\w.:-]+) \S+ (?:-|(?<remote_user>\S+)) )?\[\d\d\\?/[^\]]*\] \\?"`,
    String.raw `(?:(?<method>[A-Z]+) (?<path>[^ ?"]*)(?:\?(?<query>[^ "]*))?(?: (?<protocol>[^"]*?))?|.*?)\\?" (?<status>\d{3}) (?:-|(?<bytes>\d+))`,
    String.raw ` \\?"(?:-|(?<referer>[^"]*?))\\?" \\?"(?:-|(?<user_agent>[^"]*?))\\?"`,
    String.raw ` (?<request_length>\d+) (?<request_time>[\d.]+) \[(?<upstream_name>[^\]]*)\] \[(?<alternative_upstream_name>[^\]]*)\]`,
    String.raw ` (?:\S+, )*(?:-|(?<upstream_addr>\S+)) (?:\S+, )*(?:-|(?<upstream_response_length>\d+)) (?:\S+, )*(?:-|(?<upstream_response_time>[\d.]+))`,
    String.raw ` (?:\S+, )*(?:-|(?<upstream_status>\d+)) (?<request_id>\w+)`,
];
const COMMON = new RegExp(COMMON_PARTS[0] + COMMON_PARTS.slice(1).reduceRight((rest, part) => `${part}(?:${rest})?`));
const REQUEST = /(?:(?<!\w)(?<remote_addr>\d+(?:\.\d+){3}|[\da-f]*:[\da-f]*:[\da-f:.]+?)(?::\d+ -)? )?\\?"(?<method>[A-Z]+) (?<path>[^ ?]*)(?:\?(?<query>\S*))? (?<protocol>HTTP\/[\d.]+)\\?"(?: status:)? (?<status>\d{3})\b(?: (?<bytes>\d+)\b)?/;
/** JavaScript's regular expressions backtrack, so only this much of a line is read. */
const MAX_LENGTH = 4000;
const PAIR = /(?<![\w./?&=%#\\@-])-*([A-Za-z][\w.-]{0,63})(\\?["']?\s*[=:]\s*)(?=\\?"([^"\\]+)\\?"|'([^'\\]+)'|(?![[{])([^\s,;&|()\]}<>"'\\]*[^\s,;&|()\]}<>"'\\.:!]))/g;
const NUMBER = /^[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?[a-zµ%]*$/i;
const LEVEL = /^(trace|debug|info|warn|warning|error|critical|fatal)$/i;
const MAX_FIELDS = 50;
/** Returns the fields of an access log, and pairs such as `user=eve` and `time: 0.24`. Of those with one name, the first counts. */
export function textFields(line) {
    const text = plainText(line.slice(0, MAX_LENGTH));
    const request = (/\] \\?"/.test(text) && text.match(COMMON)) || (text.includes(' HTTP/') && text.match(REQUEST));
    const found = Object.entries((request && request.groups) || {});
    for (const { 0: source, 1: key, 2: sign, 3: double, 4: single, 5: bare, index } of text.matchAll(PAIR)) {
        const value = double ?? single ?? bare;
        const isAddress = sign === ':' && (text[index - 1] === ':' || key.includes('.'));
        const isNumber = NUMBER.test(value) && !isAddress && !LEVEL.test(key) && !/(\d\D*){3}/.test(key);
        if (sign === '=' || isNumber || (/["']/.test(sign) && !bare))
            found.push([key, value, source]);
    }
    const names = new Set();
    return found
        .map(([key, value, source]) => ({ key, name: key.replace(/\W/g, '_'), value, source }))
        .filter(({ name, value }) => value && !names.has(name) && names.add(name))
        .slice(0, MAX_FIELDS);
}
