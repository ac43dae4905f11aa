// The Alerts tab, against the real ruler.
import { deepStrictEqual, strictEqual } from 'node:assert'
import {
  START,
  Server,
  checkAccessibility,
  expect,
  makeEntries,
  pageLink,
  rows,
  screenshot,
  waitVisible,
} from './harness.mjs'

const COUNT = 'sum by (pod) (count_over_time({app="trainer"} |~ "[Oo]ut of memory" [1h]))'
const RULES = [
  { alert: 'Slow', expr: `${COUNT} > 0`, for: '1h' },
  {
    alert: 'OutOfMemory',
    expr: `${COUNT} > 2`,
    labels: { severity: 'critical' },
    annotations: { summary: '{{ $labels.pod }} ran out of memory', lines: '{{ samples 2 }}' },
  },
  { alert: 'Broken', expr: 'count_over_time({app="trainer"} | json [1h]) > 0' },
  { record: 'trainer:oom', expr: COUNT },
]

export default {
  async 'lists firing alerts first and links to their lines'({ page }) {
    const server = await Server.start('alerts', 'ruler: {poll_interval: 1s}')
    const stream = (pod, count) => ({
      stream: { app: 'trainer', pod },
      values: makeEntries(count, (i) => `\x1b[31mCUDA out of memory\x1b[0m in ${pod}, attempt ${i}`),
    })
    await server.push([stream('worker-0', 1), stream('worker-1', 3)])
    const body = JSON.stringify({ name: 'training', interval: '1s', rules: RULES })
    const response = await fetch(`${server.url}/loki/api/v1/rules/ml`, { method: 'POST', body })
    expect(response.ok, `the rules are accepted: ${await response.text()}`)
    await page.goto(server.url)
    const isEvaluated = async () => {
      const { groups } = (await (await page.request.get(`${server.url}/prometheus/api/v1/rules`)).json()).data
      return groups[0]?.rules.every(({ health }) => health !== 'unknown')
    }
    for (let attempt = 0; !(await isEvaluated()); attempt++) {
      expect(attempt < 300, 'the rules are evaluated')
      await page.waitForTimeout(100)
    }

    await page.reload()
    await pageLink(page, /^Alerts ?1 firing/).click()
    const alerts = page.locator('.alerts li')
    await waitVisible(alerts.getByText('worker-1 ran out of memory'))
    deepStrictEqual(await alerts.getByRole('heading').allInnerTexts(), [
      'OutOfMemory',
      'Broken',
      'Slow',
      'trainer:oom',
    ])
    await waitVisible(alerts.nth(1).getByText('JSONParserErr'))
    await waitVisible(page.getByText('Alerts reach nobody'))
    await screenshot(page, 'alerts')
    await checkAccessibility(page)

    const href = await alerts.first().getByRole('link', { name: 'What changed?' }).getAttribute('href')
    const { tab, query, from, to } = Object.fromEntries(new URL(href, server.url).searchParams)
    deepStrictEqual([tab, query], ['compare', '{app="trainer"} |~ "[Oo]ut of memory" | pod="worker-1"'])
    expect(BigInt(from) < START && START < BigInt(to), 'the range contains the lines that caused the alert')

    await alerts.first().getByRole('link', { name: 'Show lines' }).click()
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 3)
    strictEqual(await rows(page, 'worker-1').count(), 3)
  },
}
