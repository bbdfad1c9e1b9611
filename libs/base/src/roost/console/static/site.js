// Adapts the pages to `roost serve`, where one machine runs everything and there is no routing to show.

export const site = { isOneMachine: false };

/** Hide the elements of the class `for-clusters`, and give those with `data-one-machine` that text. Call it before anything is drawn. */
export function useOneMachine() {
  site.isOneMachine = true;
  document.body.classList.add("one-machine");
  for (const each of document.querySelectorAll("[data-one-machine]")) each.textContent = each.getAttribute("data-one-machine");
}
