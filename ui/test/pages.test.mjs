// The pages and their links, the demo, and `skald view`.
import { deepStrictEqual, strictEqual } from 'node:assert'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdirSync, readdirSync, utimesSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import {
  Server,
  binary,
  checkAccessibility,
  expect,
  makeEntries,
  pageLink,
  reloadUntil,
  rows,
  screenshot,
  tempDir,
  waitVisible,
} from './harness.mjs'

const failure = (cause) => [
  {
    stream: { app: 'trainer', run_id: 'fit-1' },
    values: makeEntries(3, (i) => ['step=1', 'Traceback (most recent call last):', cause][i]),
  },
]

export default {
  async 'task: share a diagnosis with a colleague of another tenant'({ browser, page }) {
    const server = await Server.start('tenants', 'auth_enabled: true')
    await server.push(failure('KeyError: of_a'), { 'X-Scope-OrgID': 'a' })
    await server.push(failure('KeyError: of_b'), { 'X-Scope-OrgID': 'b' })
    await page.addInitScript(() => localStorage.setItem('tenant', 'a'))
    await page.goto(server.url)
    await pageLink(page, 'Runs').click()
    await page.getByRole('link', { name: 'fit-1' }).click()
    await waitVisible(page.getByRole('region', { name: 'Timeline' }))

    const context = await browser.newContext()
    await context.addInitScript(() => localStorage.setItem('tenant', 'b'))
    const colleague = await context.newPage()
    await colleague.goto(page.url())
    await waitVisible(colleague.getByRole('region', { name: 'Diagnosis of fit-1' }).getByText('of_a'))
    await context.close()
  },

  async 'a link keeps the columns and the filters of runs, and each page its own view'({ page }) {
    const server = await Server.start('links')
    await server.push(failure('KeyError: lr'))
    await page.goto(`${server.url}/?query=step&column=run_id`)
    await waitVisible(page.getByRole('group', { name: 'Columns' }).getByText('run_id'))

    await pageLink(page, 'Runs').click()
    await page.getByRole('searchbox', { name: 'Search runs' }).fill('keyerror')
    await page.getByRole('combobox', { name: 'Status' }).selectOption('failed')
    strictEqual(await page.locator('.histogram').count(), 0)
    const runsUrl = page.url()
    await pageLink(page, 'Logs').click()
    strictEqual(new URL(page.url()).search, '?query=step&column=run_id')

    await page.goto(runsUrl)
    strictEqual(await page.getByRole('searchbox', { name: 'Search runs' }).inputValue(), 'keyerror')
    strictEqual(await page.getByRole('combobox', { name: 'Status' }).inputValue(), 'failed')
  },

  async 'no tab is cut off at any width'({ page, server }) {
    await page.goto(server.url)
    await waitVisible(page.getByRole('tab', { name: 'Cost' }))
    for (const width of [1101, 1001, 801, 701, 360]) {
      await page.setViewportSize({ width, height: 800 })
      const hidden = await page.getByRole('tablist').evaluate((tabs) => tabs.scrollWidth - tabs.clientWidth)
      strictEqual(hidden, 0, `at ${width} pixels`)
    }
    await checkAccessibility(page)
  },

  async 'the demo has a hung run, a bad node, a new error and an alert'({ page }) {
    const { url } = await Server.start('demo', '', 'demo')
    const views = {
      alerts: ['tab=alerts', page.locator('.alerts li.firing')],
      logs: ['', page.locator('.fields .value')],
      errors: ['tab=errors', page.locator('.error-kinds li:first-child', { hasText: /new.*failed to decode/ })],
      status: ['tab=status', page.locator('.status .chart-plot')],
      patterns: [
        'tab=patterns',
        page.locator('.patterns li', { hasText: /failed to decode the embedding.*gateway/ }),
      ],
      compare: ['tab=compare', page.locator('.changed-patterns li', { hasText: /new.*\/min.*failed to decode/ })],
      chart: ['tab=chart&query=app:gateway&group=path.json', page.locator('.chart').getByText('path=/v1/rank')],
      nodes: ['tab=runs&run_group=node&from=now-80m&to=now', page.locator('tr', { hasText: /node07\s+suspect/ })],
      runs: ['tab=runs', page.locator('tbody:has(.is-failed):has(.is-stalled)')],
    }
    for (const [name, [search, content]] of Object.entries(views)) {
      await reloadUntil(page, `${url}/?${search}`, content)
      await checkAccessibility(page)
      await screenshot(page, `demo-${name}`)
    }

    await page
      .locator('tr', { has: page.locator('.is-stalled') })
      .getByRole('link')
      .first()
      .click()
    await waitVisible(page.locator('.curves .chart-plot'))
    await waitVisible(page.getByTitle('List the runs on this node'))
    await checkAccessibility(page)
    await screenshot(page, 'demo-run')
  },

  async '`skald view` shows old files in their own time range, and leaves nothing behind'({ page }) {
    const logs = join(tempDir, 'view-logs')
    const scratch = join(tempDir, 'view-scratch')
    for (const directory of [logs, scratch]) mkdirSync(directory)
    writeFileSync(
      join(logs, 'slurm-7.out'),
      '2021-03-04T05:06:07Z step=1\nTraceback (most recent call last):\nKeyError: lr\n',
    )
    writeFileSync(join(logs, 'notes.txt'), 'no timestamp\n')
    utimesSync(join(logs, 'notes.txt'), new Date('2021-03-05'), new Date('2021-03-05'))

    // The command must ignore the settings of a real server.
    const env = { ...process.env, TMPDIR: scratch, SKALD_ADDR: 'http://127.0.0.1:9', SKALD_ORG_ID: 'other' }
    const viewer = spawn(binary, ['view', logs], { env, stdio: ['ignore', 'pipe', 'ignore'] })
    const exited = once(viewer, 'exit')
    try {
      const [line] = await Promise.race([once(createInterface(viewer.stdout), 'line'), exited])
      const url = new URL(line.match(/http\S+/)[0])
      deepStrictEqual([...url.searchParams.values()].slice(0, 2), ['1614834367', '1614902401'])
      await page.goto(url.href)
      await waitVisible(rows(page, 'no timestamp'))
      await pageLink(page, 'Runs').click()
      await waitVisible(page.getByText('KeyError: lr'))
    } finally {
      viewer.kill('SIGINT')
    }
    deepStrictEqual([(await exited)[0], readdirSync(scratch)], [0, []])
  },
}
