// Listings and bulk changes, which take one request for each page.

export const PAGE_EVENTS = 500;

export async function* pages<Page extends { next?: string | null }>(
  read: (cursor: string) => Promise<Page>,
): AsyncGenerator<Page, void> {
  for (let cursor: string | null = ""; cursor !== null;) {
    const page: Page = await read(cursor);
    yield page;
    cursor = page.next ?? null;
  }
}

/** The events that a bulk change affected. A page whose response was lost may be left out. */
export interface Affected {
  count: number;
  skipped: number;
}

export async function changeAll(
  change: (cursor: string) => Promise<Partial<Affected> & { next?: string | null }>,
): Promise<Affected> {
  const total = { count: 0, skipped: 0 };
  for await (const { count = 0, skipped = 0 } of pages(change)) {
    total.count += count;
    total.skipped += skipped;
  }
  return total;
}
