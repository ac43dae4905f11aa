// The search, the sidebar, the Chart tab and an expanded line agree on the fields in plain text.
// Set LOG to a file to run the property on its lines.
import { ok, strictEqual } from 'node:assert'
import { readFileSync } from 'node:fs'
import { START, Server, importSources, makeEntries, rows, screenshot, waitVisible } from './harness.mjs'

const MAX_VALUES = 8
const WORKSPACE = process.env.WORKSPACE ?? '..'
const EXAMPLES = readFileSync(`${WORKSPACE}/crates/core/records/src/tests/text_fields.txt`, 'utf8')
  .replaceAll('␛', '\x1b')
  .split('\n')
  .filter((row) => /^[^#>]/.test(row))

export default {
  async 'property: a search finds every line that the sidebar counts'() {
    const lines = process.env.LOG ? readFileSync(process.env.LOG, 'utf8').split('\n').filter(Boolean) : EXAMPLES
    const server = await Server.start('fields')
    await server.push([{ stream: { suite: 'fields' }, values: makeEntries(lines.length, (i) => lines[i], 1n) }])
    await fetch(`${server.url}/flush`, { method: 'POST' })
    const ui = await importSources('logql', 'terms', 'textfields')
    const get = async (path, params) => {
      const range = { start: START, end: START + BigInt(lines.length), limit: 5000, line_limit: 5000 }
      const response = await fetch(`${server.url}/${path}?${new URLSearchParams({ ...range, ...params })}`)
      ok(response.ok, JSON.stringify(params))
      return response.json()
    }
    const find = async (query) =>
      (await get('loki/api/v1/query_range', { query })).data.result.flatMap(({ stream, values }) =>
        values.map(([, line]) => ({ labels: stream, line })),
      )

    const all = '{suite="fields"}'
    const { fields } = await get('loki/api/v1/detected_fields', { query: all })
    const inText = fields.filter(({ parsers }) => parsers?.includes('field'))
    ok(inText.length > 0)
    for (const { label: name } of inText) {
      const { query, label } = ui.exposeField(all, name, 'field')
      const counted = await find(`${query} | ${label}!=""`)
      ok(counted.length > 0, `${name} has values`)
      for (const value of [...new Set(counted.map(({ labels }) => labels[label]))].slice(0, MAX_VALUES)) {
        const entries = counted.filter(({ labels }) => labels[label] === value)
        const text = ui.narrowByTerm({ query: all, terms: [] }, { name, value, isLabel: false })
        const found = text && (await find((await get('api/v1/search', { text })).query))
        for (const { line } of entries) {
          ok(!found || found.some((other) => other.line === line), `${text} finds ${line}`)
          if (process.env.LOG) continue
          strictEqual(ui.textFields(line).find((field) => field.name === name)?.value, value, `${name} in ${line}`)
        }
      }
    }

    for (const line of EXAMPLES.filter((example) => lines.includes(example)))
      for (const { name } of ui.textFields(line))
        ok(
          fields.some(({ label }) => label === name),
          `the sidebar offers ${name} of ${line}`,
        )
    return `${inText.length} fields`
  },

  async 'the slowest path of all methods is charted from plain requests'({ page, server }) {
    const request = (i) =>
      `INFO wsgi [-] 10.0.0.7 "${i % 2 ? 'POST /boot' : 'GET /list'} HTTP/1.1" status: 200 len: 1893 time: ${i % 2 ? '2.0' : (i / 100).toFixed(2)}`
    await server.push([{ stream: { app: 'nova' }, values: makeEntries(40, request) }])
    await page.goto(`${server.url}/?query=app:nova&tab=chart`)
    await waitVisible(page.locator('.fields').getByRole('button', { name: /^time/ }))
    await page.getByRole('combobox', { name: 'Show' }).selectOption('p95')
    await page.getByLabel('grouped by').selectOption({ label: 'path' })
    const groups = page.getByRole('region', { name: 'Whole time range' })
    await waitVisible(groups.getByText('p95 of time'))
    await waitVisible(groups.getByRole('row', { name: '/boot 2 2 2 2 20' }))
    await screenshot(page, 'chart-of-requests')

    await groups.getByRole('link', { name: '/boot' }).click()
    await rows(page, 'POST /boot').first().locator('.time').click()
    await page.getByRole('button', { name: 'Chart len' }).click()
    await waitVisible(groups.getByRole('row', { name: /^\/boot 1,?893/ }))
  },
}
