// Takes the pictures of docs/images from `skald demo`.
//
// Usage: `node pictures.mjs BINARY [CHROMIUM]`.
import { rmSync } from 'node:fs'
import { fileURLToPath } from 'node:url'
import { chromium } from 'playwright-core'
import { Server, reloadUntil, tempDir } from './test/harness.mjs'

const browser = await chromium.launch({ executablePath: process.argv[3] ?? '/usr/bin/chromium' })
const page = await browser.newPage({ viewport: { width: 1200, height: 720 }, timezoneId: 'UTC' })
const server = await Server.start('demo', 'ruler: {notify_url: "http://127.0.0.1:9/"}', 'demo')

/** Saves the page once `selector` is visible and its requests have ended. */
async function save(name, selector) {
  await page.locator(selector).first().waitFor()
  await page.waitForLoadState('networkidle')
  await page.mouse.move(0, 0)
  const path = fileURLToPath(new URL(`../docs/images/${name}.png`, import.meta.url))
  await page.screenshot({ path, animations: 'disabled' })
}

async function visit(name, search, selector) {
  await reloadUntil(page, `${server.url}/?${search}`, page.locator(selector))
  await save(name, selector)
}

try {
  await visit('nodes', 'tab=runs&run_group=node&from=now-80m&to=now', 'tr:has-text("suspect")')
  await visit('compare', 'tab=compare', '.changed-patterns li:has-text("failed to decode")')
  await visit('cost', 'tab=cost', 'role=region[name="Patterns and savings"] >> tbody tr')
  await visit('ui', '', '.fields .value')
  await visit('runs', 'tab=runs&from=now-3h&to=now', '.run-status.is-stalled')

  await page.locator('tr:has-text("llama-ft"):has-text("failed")').getByRole('link').first().click()
  await save('run', '.curves .chart-plot')

  await page.goto(`${server.url}/?query=level:error+app:gateway`)
  await page.getByRole('button', { name: 'Notify me' }).click()
  await save('notify', 'text=would have matched')
} finally {
  await browser.close()
  await server.close()
  rmSync(tempDir, { recursive: true })
}
