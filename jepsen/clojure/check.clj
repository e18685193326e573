;; Checks a history with Elle or Knossos. See docs/guides/other-checkers.md.
(require '[clojure.edn :as edn] '[clojure.java.io :as io] '[clojure.pprint :refer [pprint]]
         'elle.list-append 'elle.rw-register 'jepsen.history 'knossos.model 'knossos.wgl)

(defn elle [check entries]
  (check {:consistency-models [:strict-serializable]} (jepsen.history/history entries)))

(defn knossos [{:keys [key history]}]
  (assoc (knossos.wgl/analysis (knossos.model/cas-register :absent) history) :key key))

(let [[model file] *command-line-args*
      lines (mapv edn/read-string (line-seq (io/reader file)))
      results (case model
                "list-append" [(elle elle.list-append/check lines)]
                "rw-register" [(elle elle.rw-register/check lines)]
                "cas-register" (map knossos lines))
      ;; :valid? can also be :unknown.
      others (remove #(true? (:valid? %)) results)]
  (run! pprint others)
  (println (- (count results) (count others)) "of" (count results) "histories are valid")
  (System/exit (if (or (empty? lines) (seq others)) 1 0)))
