// What a newcomer asks of logs without structure, and of runs that are alive.
import { deepStrictEqual, match, strictEqual } from 'node:assert'
import { execFileSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { START, binary, checkAccessibility, expect, makeEntries, pageLink, rows, waitVisible } from './harness.mjs'

const SECOND = 1_000_000_000n
const open = (page, server, view) => page.goto(`${server.url}/?${new URLSearchParams(view)}`)
const push = (server, stream, lines, start = START) =>
  server.push([{ stream, values: makeEntries(lines.length, (i) => lines[i], SECOND, start) }])
const groups = (page) => page.getByRole('region', { name: 'Whole time range' })

export default {
  async 'an exception has its root cause, trace, lines and notification'({ page, server }) {
    const trace = [
      'ERROR failed',
      'shop.SaveException: no',
      '\tat shop.Cart.buy(Cart.java:1)',
      'Caused by: java.io.IOException: full',
      '\tat shop.Cart.save(Cart.java:7)',
    ]
    await push(server, { app: 'cart' }, [...trace, ...trace, 'ERROR other'])
    await open(page, server, { tab: 'errors', query: 'app:cart' })
    const kind = page.getByRole('list', { name: 'Errors' }).getByRole('listitem').first()
    match(await kind.innerText(), /^2\s.*Root cause: java.io.IOException: full/s)
    await kind.getByRole('button', { name: 'Stack trace' }).click()
    strictEqual(await kind.locator('pre').innerText(), trace.join('\n'))
    await checkAccessibility(page)

    await kind.getByRole('button', { name: 'Notify me' }).click()
    await waitVisible(page.getByText('It would have matched 2 times'))
    await page.keyboard.press('Escape')
    await kind.getByTitle('Show these lines').click()
    await waitVisible(rows(page, 'Cart.buy').nth(1))
    strictEqual(await rows(page).count(), 2)
  },

  async 'the errors follow new lines'({ page, server }) {
    await push(server, { app: 'calm' }, ['fine'])
    await page.clock.install()
    await open(page, server, { tab: 'errors', query: 'app:calm' })
    await waitVisible(page.getByText('0 kinds'))
    await push(server, { app: 'calm' }, ['ERROR just now'])
    await page.clock.runFor(16_000)
    await waitVisible(page.getByRole('button', { name: 'just now' }))
  },

  async 'a phone shows a match in a late row of a record'({ page, server }) {
    await push(server, { app: 'tall' }, [`${'some row\n'.repeat(12)}needle`])
    await page.setViewportSize({ width: 390, height: 800 })
    await open(page, server, { query: 'app:tall needle' })
    await waitVisible(rows(page, /some row.* … .*↵ needle/))
  },

  async 'the paths of 404s are counted, summed and downloaded'({ page, server }) {
    const request = (path, i) =>
      `10.0.0.${i % 2} - - [17/May/2015:10:05:03 +0000] "GET ${path} HTTP/1.1" ${path === '/ok' ? 200 : 404} 50`
    await push(server, { app: 'web' }, ['/a,b', '/a,b', '/a,b', '=cmd', '/ok'].map(request))
    await open(page, server, { tab: 'chart', query: 'status=4xx' })
    await page.getByLabel('grouped by').selectOption({ label: 'path' })
    await waitVisible(groups(page).getByRole('row', { name: '/a,b 3' }))
    const [download] = await Promise.all([page.waitForEvent('download'), page.getByText('Download CSV').click()])
    strictEqual(readFileSync(await download.path(), 'utf8'), `path,Lines\r\n"/a,b",3\r\n'=cmd,1\r\n`)

    for (const [statistic, label, name] of [
      ['sum', 'bytes', '/a,b 150 3'],
      ['distinct count', 'remote_addr', '/a,b 2 3'],
    ]) {
      await page.getByRole('combobox', { name: 'Show' }).selectOption(statistic)
      await page.getByRole('combobox', { name: 'Field' }).selectOption({ label })
      await waitVisible(groups(page).getByRole('row', { name }))
    }
  },

  async "a pattern's slot is counted, alerted on and searched"({ page, server }) {
    const attempt = (_, i) =>
      `Dec 10 06:55:46 lab sshd[${i}]: Failed password for root from 10.0.0.${i < 20 ? 7 : i} port ${i} ssh2`
    await push(server, { app: 'ssh' }, Array.from({ length: 25 }, attempt))
    await open(page, server, { tab: 'patterns', query: 'password' })
    await page.getByTitle('Count its values').nth(2).click()
    await waitVisible(groups(page).getByRole('row', { name: '10.0.0.7 20' }))

    await page.getByRole('button', { name: 'Notify me' }).click()
    await waitVisible(page.getByText('It would have fired once'))
    await page.getByRole('button', { name: 'Save', exact: true }).click()
    await groups(page).getByRole('link', { name: '10.0.0.21' }).click()
    await waitVisible(rows(page, 'port 21'))
    strictEqual(await rows(page).count(), 1)
    match(new URL(page.url()).searchParams.get('query'), /^password pattern\(.* from=10.0.0.21$/)
    await pageLink(page, /^Alerts/).click()
    await waitVisible(page.getByText('More than 10 lines with the same “from”'))
  },

  async 'a field is counted in JSON and logfmt alike'({ page, server }) {
    await push(server, { team: 'mix' }, ['{"who":"al"}', '{"who":"al"}', 'who=al ok=1'])
    await open(page, server, { tab: 'chart', query: 'team:mix' })
    await page.getByLabel('grouped by').selectOption({ label: 'who' })
    await waitVisible(groups(page).getByRole('row', { name: 'al 3' }))

    // Most streams lack this label.
    await page.getByRole('button', { name: 'Notify me' }).click()
    await page.getByRole('button', { name: 'Save', exact: true }).click()
    await waitVisible(page.getByText('Saved. The Alerts page'))
  },

  async 'a sweep is ranked by its validation loss'({ page, server }) {
    for (const [job_id, loss, val] of [
      ['overfit', 0.1, 0.9],
      ['sound', 0.3, 0.4],
      ['weak', 0.6, 0.7],
    ])
      await push(
        server,
        { job_id },
        [1, 2].map((epoch) => `epoch=${epoch} loss=${loss} val_loss=${val}`),
      )
    await open(page, server, { tab: 'runs' })
    await page.getByLabel('Add a metric').selectOption('val_loss')
    for (const name of ['0.9', '0.4', '0.7']) await waitVisible(page.getByRole('cell', { name, exact: true }))
    deepStrictEqual(await page.locator('.run-name a').allInnerTexts(), ['sound', 'weak', 'overfit'])
  },

  async "a running run's page follows it"({ page, server }) {
    const start = BigInt(Date.now() - 3000) * 1_000_000n
    await push(server, { job_id: 'alive' }, ['step 10/100 loss=2', 'step 20/100 loss=1'], start)
    await open(page, server, { tab: 'runs', run: 'job_id=alive' })
    await waitVisible(page.getByText(/20%, 8 ?s left/))
    await push(server, { job_id: 'alive' }, ['step 30/100 loss=0.5'], start + 2n * SECOND)
    await waitVisible(page.getByRole('region', { name: 'Last lines' }).getByText('step 30/100'))
    await waitVisible(page.getByText(/30%, 7 ?s left/))
    await checkAccessibility(page)
  },

  async 'rows show a pasted message, which is one chip'({ page, server }) {
    const query = 'request canceled while waiting for connection'
    const padding = 'a request for nothing, '.repeat(40)
    await push(server, { filename: '/var/log/one.log' }, [
      padding + query,
      JSON.stringify({ msg: padding, err: query }),
      `${'row\n'.repeat(30)}${query}${'\nrow'.repeat(30)}`,
    ])
    await open(page, server, { query })
    await page.waitForFunction(() => {
      const marks = [...document.querySelectorAll('mark')].filter((mark) => mark.textContent === 'connection')
      return marks.filter((mark) => mark.getBoundingClientRect().right < innerWidth).length === 3
    })
    strictEqual(await page.locator('.filters li').count(), 1)
    strictEqual(await page.locator('.row .source').count(), 0)
  },

  async 'a search that is probably meant otherwise gets an offer'({ page, server }) {
    await push(server, { app: 'gateway' }, ['gateway started', 'ERROR pool exhausted code=7'])
    for (const [query, offer] of [
      ['gateway error', 'service:gateway level:error'],
      ['gateway pool', 'service_name:*gateway* pool'],
      ['code IN (7, 8)', 'code:(7 OR 8)'],
      ['pool | stats count by code', 'use the Chart tab'],
    ]) {
      await open(page, server, { query })
      await waitVisible(page.getByText(offer))
    }

    await open(page, server, { query: 'segfault or OOMKilled' })
    await page.getByRole('button', { name: 'Notify me' }).click()
    await page.getByRole('dialog').getByRole('button', { name: 'segfault OR OOMKilled' }).click()
    await waitVisible(page.getByText(/Read as: contains “segfault” or /))
  },

  async 'the commands take the same searches'({ server }) {
    for (const [expected, ...command] of [
      ['bounce …', 'errors', 'app:mail'],
      ['mail', 'labels', 'app', '--selector', 'service:mail'],
      ['Declined', 'search', 'declined'],
    ]) {
      const output = execFileSync(binary, [...command, '--since=1h', '--addr', server.url], {
        encoding: 'utf8',
        stdio: 'pipe',
      })
      expect(output.includes(expected), `${command} prints ${expected}: ${output}`)
    }
  },

  async 'the status has the version, the size and the lag'({ page, server }) {
    const [version] = execFileSync(binary, ['--version'], { encoding: 'utf8' }).match(/\d+\.\d+\.\d+/)
    await open(page, server, { tab: 'status' })
    await waitVisible(
      page.locator('.figures', { hasText: new RegExp(`Version${version}.*Stored size[\\d.]+ k?B.*monitor\\d+ s`) }),
    )
  },
}
