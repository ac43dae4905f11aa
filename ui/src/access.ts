/** The fields of access logs, for the LogQL that counts and charts them. A test of `skald-records` compares this with its reader. */

/** Each part continues the previous one. */
const PARTS = [
  String.raw`(?:(?<remote_addr>[\w.:-]+) \S+ (?:-|(?<remote_user>\S+)) )?\[\d\d\\?/[^\]]*\] \\?"`,
  String.raw`(?:(?<method>[A-Z]+) (?<path>[^ ?"]*)(?:\?(?<query>[^ "]*))?(?: (?<protocol>[^"]*?))?|.*?)\\?" (?<status>\d{3}) (?:-|(?<bytes>\d+))`,
  String.raw` \\?"(?:-|(?<referer>[^"]*?))\\?" \\?"(?:-|(?<user_agent>[^"]*?))\\?"`,
  String.raw` (?<request_length>\d+) (?<request_time>[\d.]+) \[(?<upstream_name>[^\]]*)\] \[(?<alternative_upstream_name>[^\]]*)\]`,
  String.raw` (?:\S+, )*(?:-|(?<upstream_addr>\S+)) (?:\S+, )*(?:-|(?<upstream_response_length>\d+)) (?:\S+, )*(?:-|(?<upstream_response_time>[\d.]+))`,
  String.raw` (?:\S+, )*(?:-|(?<upstream_status>\d+)) (?<request_id>\w+)`,
]
const LINE = new RegExp(PARTS[0] + PARTS.slice(1).reduceRight((rest, part) => `${part}(?:${rest})?`))
/** JavaScript's regular expressions backtrack, so only this much of a line is read. */
const MAX_LENGTH = 4000

/** Returns the stage that extracts the field `name`, and no other. */
export function accessStage(name: string): string {
  const needed = PARTS.slice(0, PARTS.findIndex((part) => part.includes(`<${name}>`)) + 1).join('')
  return `regexp \`${needed.replace(/\(\?<(\w+)>/g, (_, group) => (group === name ? `(?P<${name}>` : '(?:'))}\``
}

/** Returns the names and values in `line`, or nothing if it is not from an access log. */
export function accessFields(line: string): [string, string][] {
  const groups = /\] \\?"/.test(line) && line.slice(0, MAX_LENGTH).match(LINE)?.groups
  return Object.entries(groups || {}).filter(([, value]) => value)
}
