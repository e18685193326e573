import { activityInfo } from '@temporalio/activity';

/** Fails once, so that the server has to retry it. */
export async function welcome(name: string): Promise<string> {
  if (activityInfo().attempt === 1) {
    throw new Error('the first attempt fails');
  }
  return `Welcome, ${name}!`;
}
